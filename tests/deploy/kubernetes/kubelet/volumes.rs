//! Provides a directory for each PersistentVolumeClaim, and writes Secrets to files as the kubelet does.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;
use tempfile::TempDir;

use crate::json::{list, text};
use crate::kubernetes::api::{Api, Objects};
use crate::sandbox::output_of;

/// The storage class whose volumes ignore `fsGroup`.
const CLASS_WITHOUT_FS_GROUP: &str = "nfs";

/// The sources of all volumes.
pub(super) struct Storage {
    claims: Objects,
    secrets: Objects,
    directory: TempDir,
}

impl Storage {
    pub(super) fn new(api: &Api) -> Result<Self> {
        let claims = api.watch("api/v1", "persistentvolumeclaims")?;
        Ok(Self { claims, secrets: api.watch("api/v1", "secrets")?, directory: TempDir::new()? })
    }

    /// Returns the claim of a volume, unless it is missing or being deleted.
    pub(super) fn claim(&self, volume: &Value) -> Option<Value> {
        let claim = self.claims.get(text(&volume["persistentVolumeClaim"]["claimName"]))?;
        claim["metadata"]["deletionTimestamp"].is_null().then_some(claim)
    }

    /// Prepares a volume of `pod` and returns its directory, or `None` while its Secret or claim is missing.
    pub(super) fn mount(&self, pod: &Value, volume: &Value) -> Result<Option<PathBuf>> {
        if volume["secret"].is_object() {
            return self.update_secret(pod, volume);
        }
        let Some(claim) = self.claim(volume) else { return Ok(None) };
        let directory = self.directory.path().join(text(&claim["metadata"]["uid"]));
        if !directory.exists() {
            // A new ext4 file system looks like this.
            create_directory(&directory, 0o755)?;
            create_directory(&directory.join("lost+found"), 0o700)?;
        }
        let security = &pod["spec"]["securityContext"];
        if let Some(group) = fs_group(pod)
            && claim["spec"]["storageClassName"] != CLASS_WITHOUT_FS_GROUP
            && (security["fsGroupChangePolicy"] != "OnRootMismatch" || directory.metadata()?.gid() != group)
        {
            let script =
                format!("chgrp -R {group} . && chmod -R ug+rwX . && find . -type d -exec chmod g+s {{}} +");
            output_of(Command::new("sh").args(["-c", &script]).current_dir(&directory))?;
        }
        Ok(Some(directory))
    }

    /// Brings a Secret volume of `pod` up to date and returns its directory, or `None` if the Secret is missing.
    ///
    /// Each file is a link through `..data`, a link to a directory with one version of the Secret. An update
    /// replaces `..data` atomically, and only then adds and removes the links of the files.
    pub(super) fn update_secret(&self, pod: &Value, volume: &Value) -> Result<Option<PathBuf>> {
        let Some(secret) = self.secrets.get(text(&volume["secret"]["secretName"])) else { return Ok(None) };
        let directory = self.directory.path().join(text(&pod["metadata"]["uid"])).join(text(&volume["name"]));
        let version = format!("..{}", text(&secret["metadata"]["resourceVersion"]));
        if directory.join(&version).exists() {
            return Ok(Some(directory));
        }
        create_directory(&directory, 0o755)?;
        let names = write_secret(&directory.join(&version), &secret, &volume["secret"], fs_group(pod))?;
        symlink(&version, directory.join("..new"))?;
        fs::rename(directory.join("..new"), directory.join("..data"))?;
        for name in names.iter().filter(|name| !directory.join(name).is_symlink()) {
            symlink(Path::new("..data").join(name), directory.join(name))?;
        }
        for entry in fs::read_dir(&directory)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name != "..data" && name != version && !names.contains(&name) {
                fs::remove_dir_all(directory.join(name))?;
            }
        }
        Ok(Some(directory))
    }
}

/// Writes the keys of `secret` that the volume's `source` selects to a new directory. Returns the file names.
fn write_secret(directory: &Path, secret: &Value, source: &Value, group: Option<u32>) -> Result<Vec<String>> {
    let files: Vec<(&str, &str)> = match list(&source["items"]) {
        [] => secret["data"].as_object().context("no data")?.keys().map(|key| (&**key, &**key)).collect(),
        items => items.iter().map(|item| (text(&item["key"]), text(&item["path"]))).collect(),
    };
    let mode = u32::try_from(source["defaultMode"].as_u64().context("no defaultMode")?)?;
    create_directory(directory, 0o755)?;
    for (key, name) in &files {
        let encoded = secret["data"][key].as_str().with_context(|| format!("the Secret has no key {key}"))?;
        let file = directory.join(name);
        fs::write(&file, encoded)?;
        fs::write(&file, output_of(Command::new("base64").arg("--decode").arg(&file))?)?;
        chown(&file, None, group)?;
        fs::set_permissions(&file, Permissions::from_mode(mode | group.map_or(0, |_| 0o440)))?;
    }
    Ok(files.into_iter().map(|(_, name)| name.to_owned()).collect())
}

fn fs_group(pod: &Value) -> Option<u32> {
    pod["spec"]["securityContext"]["fsGroup"].as_u64()?.try_into().ok()
}

fn create_directory(path: &Path, mode: u32) -> Result<()> {
    fs::create_dir_all(path)?;
    Ok(fs::set_permissions(path, Permissions::from_mode(mode))?)
}
