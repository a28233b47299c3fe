# Enables the optional parts of the chart, for the checks of scripts/kubernetes.
image: {pullSecrets: [{name: registry}]}
config: {raft: {snapshot_entries: 1000000}}
storage: {className: fast}
spread: {nodes: preferred, zones: required}
nodeSelector: {disk: ssd}
tolerations: [{key: storage, operator: Exists}]
priorityClassName: high
podLabels: {team: storage}
podAnnotations: {team: storage}
jobs: {podAnnotations: {sidecar: "false"}, resources: {limits: {cpu: 1}}}
tls: {source: cert-manager, issuerRef: {name: ca, kind: ClusterIssuer}, extraNames: [kv.example.com]}
auth:
  rootTokenSecret: root
  roles: [{name: app, permissions: [{access: readwrite, prefix: app/}]}]
  users: [{name: alice, roles: [app], passwordSecret: alice}]
monitoring: {podMonitor: true, alerts: true, labels: {release: prometheus}}
backup: {url: "s3://bucket/prefix", keySecret: backup-key, credentialsSecret: s3}
serviceAccountAnnotations: {team: storage}
extraEnv: [{name: AWS_REGION, value: eu-west-1}]
extraVolumes: [{name: scratch, emptyDir: {}}]
extraVolumeMounts: [{name: scratch, mountPath: /scratch}]
