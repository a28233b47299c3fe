# "Change values" in docs/kubernetes.md lists the values that an upgrade rejects.
#
# With Argo CD or `helm template`, set `tls.source: secret`, `tls.secretName` and `auth.rootTokenSecret`.
# Otherwise the chart generates a new certificate and token each time.
# IPv6 and dual stack need no setting.
# The pods need the Kubernetes API. They read the replicas and their claims, and write the ConfigMap metcd-state and the Secret metcd-join.

# For `condition: metcd.enabled` in a parent chart. With two aliases in one release, set `nameOverride` for the second.
enabled: true

# The resources are named RELEASE-metcd, or RELEASE if it contains "metcd". `nameOverride` replaces "metcd", and `fullnameOverride` the whole name.
nameOverride: ""
fullnameOverride: ""

# Number of members. Members are added and removed automatically.
replicas: 3

# The image of the Dockerfile.
image:
  repository: metcd
  # Default: the appVersion of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# Keys of config/metcd.toml. They override the settings of the chart, except for the identity, URLs and ports of the members.
# With tls.client.require_cert, the pods and the Job need a client certificate. If tls.client.ca is /run/metcd/tls/ca.crt, they use the
# certificate of the chart. Otherwise, mount one with `extraVolumes`, and set cluster.join_cert and cluster.join_key.
config:
  limits:
    # Adjust it together with the memory. See docs/sizing.md.
    max_store_bytes: 1GiB
  server:
    drain: 10s

resources:
  requests: {cpu: 500m, memory: 2560Mi}
  limits: {memory: 2560Mi}

storage:
  size: 10Gi
  # Default: the default StorageClass.
  className: ""

# A pod waits for the removal of surplus members until 20 s before the end of this period.
terminationGracePeriodSeconds: 90

# "required" keeps a pod pending instead of placing it with another member. "preferred" allows a cluster with one node.
spread:
  nodes: required
  zones: preferred
nodeSelector: {}
tolerations: []
priorityClassName: ""
# For the pods of the members, of the Job and of `helm test`. The label `app` is reserved.
podLabels: {}
podAnnotations: {}

# For the pods of the Job and of `helm test`. They must end, so disable any sidecar that does not end with them.
jobs:
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 128Mi}
  # These entries replace those of all pods.
  podLabels: {}
  podAnnotations: {}

# For all pods. `null` omits a field.
podSecurityContext:
  runAsUser: 3379
  runAsGroup: 3379
  fsGroup: 3379
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
# Omits each ID 3379 on OpenShift, which assigns the IDs. With `helm template`, add `--api-versions security.openshift.io/v1`.
detectOpenShift: true

# Restricts the peer port to the members.
networkPolicy: true
# The policy also restricts the ports for clients and metrics to the pods of this namespace.
ownNamespaceOnly: false
# If auth.enabled is false, the policy does so in any case, unless this is true.
openToAllNamespaces: false

# One certificate for clients and peers. An upgrade cannot enable or disable TLS.
tls:
  # "generated": a CA and a certificate for 10 years, created at the installation.
  # "secret": the Secret `secretName` with ca.crt, tls.crt and tls.key. The certificate needs the usages serverAuth and clientAuth,
  #   and the names *.metcd.NAMESPACE.svc, metcd-client.NAMESPACE.svc and 127.0.0.1.
  # "cert-manager": a Certificate of `issuerRef`, which must provide ca.crt.
  # "none": plaintext.
  source: generated
  secretName: ""
  issuerRef: {}
  # Additional DNS names, for "generated" and "cert-manager".
  extraNames: []

auth:
  # Enables authentication. A change needs `manualChanges`.
  enabled: true
  # A Secret with the key `token`: mct_1_ and 64 random hexadecimal digits. Default: created at the installation.
  # Empty pods join as the user chart-join, so you can revoke this token unless `roles` or `users` has entries.
  rootTokenSecret: ""
  # Roles and users that are created or extended at each installation and upgrade. Deleting an entry needs `manualChanges`.
  roles: []
  #  - name: app
  #    permissions:
  #      - {access: readwrite, prefix: app/}
  users: []
  #  - name: alice
  #    roles: [app]
  #    # A Secret with the key `password`.
  #    passwordSecret: alice

# Resources for the Prometheus Operator. Port 3381 always serves /metrics without credentials.
monitoring:
  podMonitor: false
  alerts: false
  labels: {}

backup:
  # backup.url, such as s3://bucket/prefix. A directory needs `extraVolumes`. Default: no backups.
  url: ""
  # A Secret with the key `key`, for backup.key_file.
  keySecret: ""
  # A Secret with AWS_ACCESS_KEY_ID and the other AWS_* variables.
  credentialsSecret: ""

serviceAccountAnnotations: {}
extraEnv: []
extraVolumes: []
# /tmp is an emptyDir, in which `metcd backup verify` needs space for a copy of the data. A mount can replace it.
extraVolumeMounts: []

# Permits changes that also need the commands in docs/kubernetes.md: authentication, users, ca, engines, storage, name.
manualChanges: []
