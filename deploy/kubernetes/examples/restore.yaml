# Restores a snapshot from the volume of backup.yaml into a new volume for kv-0. This is one step of a procedure, which
# also fills in BACKUP_FILE; see docs/operating/deploy/kubernetes.md.

# The StatefulSet uses an existing claim with this name. Keep it equal to the volumeClaimTemplate.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-kv-0
  labels:
    app.kubernetes.io/name: kvstore
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 8Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  name: kv-restore
spec:
  # A missing or damaged backup would fail again.
  backoffLimit: 0
  template:
    spec:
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
        - name: restore
          image: kvstore
          imagePullPolicy: IfNotPresent
          command:
            - kvstore
            - restore
            - /backups/BACKUP_FILE
            - --id=1
            - --port=2380
            - --advertise=kv-0.kv.$(NAMESPACE).svc:2380
            - --data-dir=/var/lib/kvstore/data/member/kvstore
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          # The restore loads all data, so request as much memory as a member has.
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
              readOnly: true
            - name: data
              mountPath: /var/lib/kvstore
      volumes:
        - name: backups
          persistentVolumeClaim:
            claimName: kv-backups
        - name: data
          persistentVolumeClaim:
            claimName: data-kv-0
