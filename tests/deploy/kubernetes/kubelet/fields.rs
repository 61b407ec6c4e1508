//! The fields of a pod's `spec` that the stand-in knows. A manifest that uses another one fails the tests,
//! because they could otherwise pass without the behaviour that it asks for.

use anyhow::{Result, ensure};
use serde_json::Value;

/// The fields that are implemented. A path has no array indexes, and `=` gives the only implemented value.
const IMPLEMENTED: &str = "
    automountServiceAccountToken=false enableServiceLinks=false dnsPolicy=ClusterFirst hostname subdomain
    restartPolicy=Always restartPolicy=Never terminationGracePeriodSeconds
    securityContext.runAsUser securityContext.runAsGroup securityContext.runAsNonRoot=true
    securityContext.fsGroup securityContext.fsGroupChangePolicy
    volumes.name volumes.persistentVolumeClaim.claimName volumes.secret.secretName volumes.secret.defaultMode
    volumes.secret.items.key volumes.secret.items.path
    containers.name containers.image containers.command containers.args containers.restartPolicy=Always
    containers.env.name containers.env.value containers.env.valueFrom.fieldRef.apiVersion=v1
    containers.env.valueFrom.fieldRef.fieldPath=metadata.name
    containers.env.valueFrom.fieldRef.fieldPath=metadata.namespace
    containers.ports.name containers.ports.containerPort containers.ports.protocol=TCP
    containers.volumeMounts.name containers.volumeMounts.mountPath containers.volumeMounts.readOnly
    containers.securityContext.allowPrivilegeEscalation=false containers.securityContext.capabilities.drop=ALL
    containers.securityContext.readOnlyRootFilesystem=true
    containers.probe.httpGet.path containers.probe.httpGet.port containers.probe.httpGet.scheme=HTTP
    containers.probe.initialDelaySeconds containers.probe.periodSeconds containers.probe.timeoutSeconds
    containers.probe.failureThreshold containers.probe.successThreshold=1";

/// The fields that are ignored with everything below them. They matter only to a scheduler, a registry,
/// cgroups, seccomp or `kubectl describe`.
const IGNORED: &str = "
    nodeName schedulerName priority preemptionPolicy tolerations topologySpreadConstraints
    serviceAccount serviceAccountName securityContext.seccompProfile
    containers.imagePullPolicy containers.resources
    containers.terminationMessagePath containers.terminationMessagePolicy";

/// Fails if `spec` has an unknown field, or relies on a default that the stand-in does not implement.
pub(super) fn check(spec: &Value) -> Result<()> {
    ensure!(spec["automountServiceAccountToken"] == false, "service account tokens are not implemented");
    check_below("", spec)
}

fn check_below(path: &str, value: &Value) -> Result<()> {
    match value {
        _ if IGNORED.split_whitespace().any(|ignored| ignored == path) => Ok(()),
        Value::Array(elements) => elements.iter().try_for_each(|element| check_below(path, element)),
        Value::Object(fields) if !fields.is_empty() => fields.iter().try_for_each(|(name, value)| {
            let name = match name.as_str() {
                "initContainers" => "containers",
                "startupProbe" | "livenessProbe" | "readinessProbe" => "probe",
                name => name,
            };
            check_below(format!("{path}.{name}").trim_start_matches('.'), value)
        }),
        _ => {
            let setting = format!("{path}={}", value.to_string().trim_matches('"'));
            let is_known = IMPLEMENTED.split_whitespace().any(|known| known == path || known == setting);
            ensure!(is_known, "{setting} is not implemented");
            Ok(())
        }
    }
}
