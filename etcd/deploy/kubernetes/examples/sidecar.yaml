# An application that uses etcd's API, with kv_gateway beside it on the pod's loopback interface. The gateway hides the
# failure of any member's machine. It needs the Secret kv-gateway, and the application needs no certificate; see
# etcd/docs/kubernetes.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: application
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: application
  template:
    metadata:
      labels:
        app.kubernetes.io/name: application
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        # Lets the gateway read the Secret.
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: gateway
          image: kvstore
          imagePullPolicy: IfNotPresent
          # Makes this a sidecar: it starts before the application and stops after it, so the application can still
          # release its locks when the pod is deleted.
          restartPolicy: Always
          command: [kv_gateway]
          env:
            # The namespace of the StatefulSet. Give it as a value if the application runs in another.
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: KVSTORE_GATEWAY_ENDPOINTS
              value: https://kv-0.kv.$(NAMESPACE).svc:2379,https://kv-1.kv.$(NAMESPACE).svc:2379,https://kv-2.kv.$(NAMESPACE).svc:2379
            - { name: KVSTORE_GATEWAY_CACERT, value: /etc/kvstore/tls/ca.crt }
            - { name: KVSTORE_GATEWAY_CERT, value: /etc/kvstore/tls/tls.crt }
            - { name: KVSTORE_GATEWAY_KEY, value: /etc/kvstore/tls/tls.key }
            # Serves 127.0.0.1:2379 to every container of the pod, whichever account it runs under.
            - name: KVSTORE_GATEWAY_INSECURE
              value: "true"
            # The kubelet and Prometheus cannot reach loopback. This listener gives no access to keys.
            - name: KVSTORE_GATEWAY_HTTP
              value: 0.0.0.0:2381
            # The default follows from the whole machine's memory, and can exceed what members with 1 GiB allow.
            - name: KVSTORE_GATEWAY_LIMIT
              value: watches=32768
          ports:
            - name: gateway-http
              containerPort: 2381
          # Holds the application back until the cluster serves requests. There is no readiness probe, because an outage
          # of the cluster would then take all of the application's pods out of service.
          startupProbe:
            httpGet:
              path: /readyz
              port: gateway-http
            periodSeconds: 1
            failureThreshold: 300
          livenessProbe:
            httpGet:
              path: /livez
              port: gateway-http
            timeoutSeconds: 10
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: gateway-tls
              mountPath: /etc/kvstore/tls
              readOnly: true
      containers:
        # Replace this container with yours.
        - name: application
          image: example.invalid/application
          env:
            - name: ETCDCTL_ENDPOINTS
              value: http://127.0.0.1:2379
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
      volumes:
        - name: gateway-tls
          secret:
            secretName: kv-gateway
            defaultMode: 0440
