//! Writes rotated secrets back to the configured files, so that copies and invitations made from them work.

use std::io;
use std::path::{Path, PathBuf};

use meshwork_credentials::keychain::Keychain;
use meshwork_identity::Secret;
use zeroize::Zeroizing;

use super::files;
use crate::config::Config;

/// 64 digits and the whitespace that editors add.
const MAX_SECRET_FILE: usize = 1024;

/// Updates the files whose secret was replaced. Returns those that could not be written.
pub(super) async fn update(config: &Config, keychain: &Keychain) -> Vec<String> {
    let default = config.secret_files.is_empty().then(|| config.state_dir.join("secret"));
    let clusters = config.cluster_secrets.iter().map(|(_, path)| path);
    let paths: Vec<PathBuf> = config.secret_files.iter().chain(clusters).cloned().chain(default).collect();
    let read_all = move || paths.into_iter().filter_map(|path| Some((read(&path)?, path))).collect::<Vec<_>>();
    let found = tokio::task::spawn_blocking(read_all).await.unwrap_or_default();
    let (mut present, mut outdated) = (found.iter().map(|(secret, _)| secret.clone()).collect::<Vec<_>>(), Vec::new());
    for (secret, path) in &found {
        // The same secret in two files would fail the next start.
        let Some(newest) = keychain.successor(secret).filter(|newest| !present.contains(newest)) else { continue };
        match write(path, &newest).await {
            Ok(()) => tracing::info!(path = %path.display(), "wrote the rotated secret"),
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "the secret file is outdated; using the state directory's copy");
                outdated.push(path.display().to_string());
            }
        }
        present.push(newest);
    }
    outdated
}

fn read(path: &Path) -> Option<Secret> {
    // Reading a pipe again could block forever.
    let content = path.is_file().then(|| files::read(path, MAX_SECRET_FILE))?.ok()??;
    Secret::parse_hex(std::str::from_utf8(&content).ok()?).ok()
}

async fn write(path: &Path, secret: &Secret) -> io::Result<()> {
    let target = path.canonicalize()?;
    // Root could replace it, but the operator has marked it as managed elsewhere.
    if target.metadata()?.permissions().readonly() {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the file is read-only"));
    }
    files::replace(target, Zeroizing::new([secret.to_hex().as_bytes(), b"\n"].concat())).await
}
