//! Removes Meshwork's files from the host. Kernel objects are removed earlier, by `meshd --purge` and `mesh-npc --purge`.

use std::fs;
use std::path::Path;

use tokio::signal::unix::{SignalKind, signal};

use crate::cni::standard;
use crate::error::ClusterError;
use crate::files::remove;
use crate::flags::UninstallArgs;
use crate::network::{PLUGIN, withdraw};

pub(crate) async fn uninstall(args: &UninstallArgs) -> Result<(), ClusterError> {
    withdraw(&args.runtime)?;
    remove(&args.runtime.plugins.join(PLUGIN))?;
    standard::uninstall(&args.runtime.plugins)?;
    for folder in [&args.state_dir, &args.run_dir] {
        empty(folder)?;
    }
    tracing::info!("removed Meshwork's files from this host");
    if args.stay {
        signal(SignalKind::terminate())?.recv().await;
    }
    Ok(())
}

/// Empties a directory, and removes it unless it is a mount point.
fn empty(folder: &Path) -> Result<(), ClusterError> {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        remove(&entry.path())?;
    }
    let _ = fs::remove_dir(folder);
    Ok(())
}
