//! Compatibility with the releases. See `docs/development/compatibility.md`.

mod command_line;
mod helm;
mod http;
mod openapi;
mod state;
mod upgrade;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use meshwork_lab::{Progress, eventually};

const DEADLINE: Duration = Duration::from_secs(60);

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn wait_until<T: Debug>(what: &str, observe: impl Fn() -> meshwork_lab::Result<T>, holds: impl Fn(&T) -> bool) {
    eventually(DEADLINE, what, || {
        let found = observe();
        Ok(if found.as_ref().is_ok_and(&holds) { Progress::Done(()) } else { Progress::Missing(format!("{found:?}")) })
    })
    .unwrap();
}

/// One kind of released interface, one item per line.
struct Snapshot {
    path: PathBuf,
    released: BTreeSet<String>,
}

impl Snapshot {
    fn read(name: &str) -> Self {
        let path = repository().join(format!("testing/lab/tests/lifecycle/compatibility/released/{name}.txt"));
        let released = fs::read_to_string(&path).unwrap().lines().map(str::to_owned).collect();
        Self { path, released }
    }

    /// Fails if a released item is missing. With `MESHWORK_RECORD` set, it then adds the new items to the file.
    fn assert_kept_by(&self, current: &BTreeSet<String>) {
        let missing: Vec<_> = self.released.difference(current).collect();
        assert!(missing.is_empty(), "released interfaces are gone; restore them or add aliases: {missing:#?}");
        if env::var_os("MESHWORK_RECORD").is_some() {
            fs::write(&self.path, current.iter().flat_map(|item| [item, "\n"]).collect::<String>()).unwrap();
        } else {
            assert!(!self.released.is_empty(), "{} is empty", self.path.display());
        }
    }
}

#[test]
#[should_panic(expected = "meshd /v1/status GET")]
fn a_removed_interface_is_named() {
    let snapshot = Snapshot::read("routes");
    let mut current = snapshot.released.clone();
    current.remove("meshd /v1/status GET");
    snapshot.assert_kept_by(&current);
}
