---
apiVersion: v1
kind: PersistentVolume
metadata: {name: "node${NUMBER}-${VOLUME}"}
spec:
  storageClassName: local
  capacity: {storage: 20Gi}
  accessModes: [ReadWriteOnce]
  local: {path: "/var/lib/volumes/${VOLUME}"}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: ["node${NUMBER}"]}]
