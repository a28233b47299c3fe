# DNS names of the members, which must reach each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: metcd
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: metcd}
  ports:
    - {name: client, port: 3379}
    - {name: peer, port: 3380}
---
# Clients use http://metcd-client:3379, which selects a ready member.
apiVersion: v1
kind: Service
metadata:
  name: metcd-client
spec:
  selector: {app: metcd}
  ports:
    - {name: client, port: 3379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: metcd
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: metcd}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: metcd
spec:
  serviceName: metcd
  replicas: 3
  # The first pod cannot become ready without a quorum.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: metcd}
  template:
    metadata:
      labels: {app: metcd}
    spec:
      # Must exceed server.drain plus 10 s.
      terminationGracePeriodSeconds: 30
      securityContext: {runAsUser: 3379, runAsGroup: 3379, fsGroup: 3379, runAsNonRoot: true}
      containers:
        - name: metcd
          image: metcd:latest
          command: ["bash", "-c"]
          args:
            - |
              # A new pod on the volume of a removed member joins under a new ID. The pod that was running at the removal must not rejoin.
              set -e
              if [[ -e /data/metcd/departed && "$(cat /data/pod-uid)" != "$POD_UID" ]]; then
                touch /data/rejoin
                rm -rf /data/removed
                mv /data/metcd /data/removed
              fi
              # A full volume must not prevent the start.
              echo "$POD_UID" 1<>/data/pod-uid || true
              # metcd-0 is member 1. The first three pods create the cluster. Further pods and pods listed in REJOIN join it.
              let id=${HOSTNAME##*-}+1
              who="--id $id --member 1=http://metcd-0.metcd:3380 --member 2=http://metcd-1.metcd:3380 --member 3=http://metcd-2.metcd:3380"
              if [[ $id -gt 3 || -e /data/rejoin || " $REJOIN " = *" $HOSTNAME "* ]]; then
                who="--join http://metcd-client:3379"
              fi
              exec metcd serve $who --data-dir /data/metcd \
                --listen-client 0.0.0.0:3379 --advertise-client-url http://$HOSTNAME.metcd:3379 \
                --listen-peer 0.0.0.0:3380 --advertise-peer-url http://$HOSTNAME.metcd:3380 \
                --set limits.max_store_bytes=1GiB --set server.drain=10s
          env:
            - {name: REJOIN, value: ""}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
          ports:
            - {name: client, containerPort: 3379}
            - {name: peer, containerPort: 3380}
          # Do not use /health here: it fails on all members during quorum loss.
          livenessProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: client}
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests: {cpu: 500m, memory: 2560Mi}
            limits: {memory: 2560Mi}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
