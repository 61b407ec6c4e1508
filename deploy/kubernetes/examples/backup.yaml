# Takes and verifies a backup every six hours, and keeps those of the last week. Backups are not encrypted. Copy them
# out of the Kubernetes cluster too, for example with volume snapshots.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: kv-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 32Gi
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: kv-backup
spec:
  schedule: 17 */6 * * *
  # Only one machine at a time can mount the volume.
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A Job that is stuck, for example on its volume, would otherwise prevent all later ones.
      activeDeadlineSeconds: 3600
      template:
        metadata:
          labels:
            # Not `kvstore`, which the Service and the PodDisruptionBudget select.
            app.kubernetes.io/name: kvstore-backup
        spec:
          # Each retry gets a new pod, so the log of a failed attempt is kept.
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: backup
              image: kvstore
              imagePullPolicy: IfNotPresent
              command: [kv_client, backup, --keep, "28", /backups]
              env:
                - name: NAMESPACE
                  valueFrom:
                    fieldRef:
                      fieldPath: metadata.namespace
                - name: KVSTORE_ENDPOINTS
                  value: kv-0.kv.$(NAMESPACE).svc:9001,kv-1.kv.$(NAMESPACE).svc:9001,kv-2.kv.$(NAMESPACE).svc:9001
                - name: KVSTORE_TLS
                  value: /etc/kvstore/tls/admin.pem
              # The verification loads all data, so request as much memory as a node has. There is no limit, so that
              # backups continue if you raise only the nodes' request.
              resources:
                requests:
                  cpu: 100m
                  memory: 1Gi
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              terminationMessagePolicy: FallbackToLogsOnError
              volumeMounts:
                - name: backups
                  mountPath: /backups
                - name: tls
                  mountPath: /etc/kvstore/tls
                  readOnly: true
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: kv-backups
            - name: tls
              secret:
                secretName: kv-tls
                defaultMode: 0440
                # This pod has no use for the nodes' keys.
                items:
                  - key: admin.pem
                    path: admin.pem
