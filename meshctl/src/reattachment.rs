//! Saves and forgets the attachments that `mesh-docker` restores after a container restarts.

use std::env;
use std::path::PathBuf;

use anyhow::Context as _;
use meshwork_api::model::Lease;
use meshwork_attach::saved::{DEFAULT_STATE_DIR, Locked, Runtime, SavedAttachment, SavedAttachments};

use crate::cli::AttachArgs;
use crate::namespaces::Container;

/// The saved attachments, if `mesh-docker` is installed.
pub(crate) fn open() -> Option<SavedAttachments> {
    SavedAttachments::open(
        &env::var_os("MESH_DOCKER_STATE_DIR").map_or_else(|| DEFAULT_STATE_DIR.into(), PathBuf::from),
    )
}

/// Keeps `mesh-docker` from attaching a container at the same time.
pub(crate) fn lock(saved: Option<&SavedAttachments>) -> anyhow::Result<Option<Locked<'_>>> {
    saved.map(SavedAttachments::lock).transpose().context("cannot lock the saved attachments")
}

pub(crate) fn save(
    locked: Option<&Locked<'_>>,
    container: &Container,
    arguments: &AttachArgs,
    lease: &Lease,
) -> anyhow::Result<()> {
    let runtime = match container.reference.split_once(':') {
        Some(("docker", _)) => Runtime::Docker,
        Some(("podman", _)) => Runtime::Podman,
        _ => return Ok(()),
    };
    let Some(locked) = locked else {
        eprintln!(
            "meshctl: to reattach {} after a restart, start mesh-docker and attach it again",
            container.reference
        );
        return Ok(());
    };
    let saved =
        SavedAttachment::new(runtime, container.id.clone(), arguments.pool.clone(), arguments.ip.is_some(), lease);
    let saved = SavedAttachment { floating: arguments.floating.clone(), ..saved };
    locked.save(&saved).context("attached, but cannot save the attachment for the container's next start")
}

/// Forgets the matching attachments, and returns them.
pub(crate) fn forget(matches: impl Fn(&SavedAttachment) -> bool) -> anyhow::Result<Vec<SavedAttachment>> {
    let Some(saved) = open() else { return Ok(Vec::new()) };
    let forget = || {
        let locked = saved.lock()?;
        let forgotten: Vec<_> = saved.list()?.into_iter().flatten().filter(|attachment| matches(attachment)).collect();
        forgotten.iter().try_for_each(|attachment| locked.remove(attachment)).map(|()| forgotten)
    };
    forget().context("cannot remove a saved attachment")
}
