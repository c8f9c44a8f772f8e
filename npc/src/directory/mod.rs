//! Manifests in a directory tree: YAML or JSON files with any number of objects each.
//!
//! This is the only part of the library that does I/O.

mod cache;
mod contents;
mod diagnostic;
mod listing;
mod overlap;
mod recovery;
mod snapshot;
mod text;
mod yaml;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cache::Cache;
use contents::Contents;
pub use diagnostic::{Diagnostic, Severity};
use listing::{Found, Listing};
pub use overlap::without_overlaps;
pub use snapshot::Snapshot;

use crate::world::World;

/// Enough for ten thousand pods as `kubectl get` writes them.
const MAX_FILE_BYTES: u64 = 256 << 20;

/// How much of a file with another extension is searched for a policy.
const SNIFFED_BYTES: u64 = 16 << 10;

/// Polls for which files that keep changing may hold back changes to other files.
const MAX_DEFERRED_POLLS: u32 = 8;

/// Editors and `git checkout` delete a file just before they write it again.
const REMOVAL_GRACE: Duration = Duration::from_millis(100);

/// A [`Snapshot`] with its problems as text.
#[derive(Debug, Default)]
pub struct Directory {
    /// The objects.
    pub world: World,
    /// The problems, by file.
    pub faults: Vec<String>,
}

impl From<Snapshot> for Directory {
    fn from(Snapshot { world, diagnostics }: Snapshot) -> Self {
        Self { world, faults: diagnostics.iter().map(ToString::to_string).collect() }
    }
}

/// [`Snapshot::of_path`] with the problems as text.
///
/// # Errors
/// The directory cannot be listed.
pub fn read(directory: &Path) -> io::Result<Directory> {
    Snapshot::of_path(directory).map(Directory::from)
}

/// Polls a directory and reads the files that changed, once they have stopped changing.
///
/// An object that becomes invalid keeps its last good version until its file is fixed or removed.
#[derive(Debug, Default)]
pub struct Reader {
    files: BTreeMap<PathBuf, (Found, Contents)>,
    /// The listing of the previous poll.
    previous: Option<Listing>,
    deferred_polls: u32,
    cache: Option<Cache>,
}

impl Reader {
    /// A reader that keeps last good versions for its successor in `cache`, a directory that it owns.
    #[must_use]
    pub fn with_cache(cache: PathBuf) -> Self {
        Self { cache: Some(Cache(cache)), ..Self::default() }
    }

    /// [`Self::poll`] with the problems as text.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn read(&mut self, directory: &Path) -> io::Result<Option<Directory>> {
        Ok(self.poll(directory)?.map(Directory::from))
    }

    /// What the directory holds, or `None` if nothing changed.
    ///
    /// # Errors
    /// The directory cannot be listed. What was read before is kept.
    pub fn poll(&mut self, directory: &Path) -> io::Result<Option<Snapshot>> {
        let mut listing = self.list(directory)?;
        if self.files.keys().any(|file| !listing.contains_key(file)) {
            std::thread::sleep(REMOVAL_GRACE);
            listing = self.list(directory)?;
        }
        let previous = self.previous.replace(listing.clone());
        let is_settled = |file: &Path, found: &Found| {
            matches!(found, Found::OtherFile(_)) || previous.as_ref().is_none_or(|old| old.get(file) == Some(found))
        };
        // A policy that moves to another file must not be missing in between.
        let is_changing = listing.iter().any(|(file, found)| !is_settled(file, found));
        if is_changing && self.deferred_polls < MAX_DEFERRED_POLLS {
            self.deferred_polls += 1;
            return Ok(None);
        }
        self.deferred_polls = 0;
        let removed = self.files.extract_if(.., |file, _| !listing.contains_key(file)).count();
        let mut changed = previous.is_none() || removed > 0;
        for (file, found) in listing {
            if is_settled(&file, &found) {
                changed |= self.update(file, found);
            }
        }
        if changed && let Some(cache) = &self.cache {
            cache.retain(self.files.keys());
        }
        Ok(changed
            .then(|| Snapshot::combine(self.files.iter().map(|(file, (_, contents))| (file.as_path(), contents)))))
    }

    /// Files below a subdirectory that has become unreadable count as unchanged.
    fn list(&self, directory: &Path) -> io::Result<Listing> {
        let mut listing = listing::list(directory)?;
        for (file, (found, _)) in &self.files {
            let is_unreadable = |parent| matches!(listing.get(parent), Some(Found::Unreadable(_)));
            if !listing.contains_key(file) && file.ancestors().any(is_unreadable) {
                listing.insert(file.clone(), found.clone());
            }
        }
        Ok(listing)
    }

    /// Reads a file if it changed, and returns whether that affects the snapshot.
    fn update(&mut self, file: PathBuf, found: Found) -> bool {
        if self.files.get(&file).is_some_and(|(known, _)| *known == found) {
            return false;
        }
        let mut contents = match &found {
            Found::Unreadable(cause) => Contents::unreadable(&file, cause),
            Found::OtherFile(_) => {
                let start = File::open(&file).and_then(|opened| read_bounded(opened.take(SNIFFED_BYTES)));
                let contents = Contents::skipped(&file, &start.unwrap_or_default());
                let warnings = contents.diagnostics.clone();
                let earlier = self.files.insert(file, (found, contents)).map(|(_, earlier)| earlier.diagnostics);
                return warnings != earlier.unwrap_or_default();
            }
            Found::Manifest(_) => match parse(&file) {
                Ok(contents) => contents,
                // The stamp is not recorded, so the next poll tries again.
                Err(error) => return self.update(file, Found::Unreadable(error.to_string())),
            },
        };
        if !contents.is_good() {
            let cached = || Some(Contents::parse(&file, &self.cache.as_ref()?.load(&file)?));
            let earlier = self.files.remove(&file).map(|(_, earlier)| earlier).or_else(cached);
            contents.fall_back_on(&file, earlier.unwrap_or_default());
        }
        if let Some(cache) = &self.cache {
            cache.store(&file, contents.good_versions().as_bytes());
        }
        self.files.insert(file, (found, contents));
        true
    }
}

fn parse(file: &Path) -> io::Result<Contents> {
    let opened = File::open(file)?;
    check_size(opened.metadata()?.len())?;
    Ok(Contents::parse(file, &read_bounded(opened)?))
}

fn read_bounded(stream: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    check_size(bytes.len() as u64).map(|()| bytes)
}

fn check_size(bytes: u64) -> io::Result<()> {
    if bytes > MAX_FILE_BYTES {
        let message = format!("it is larger than {} MiB; split it", MAX_FILE_BYTES >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn invalid_files_are_reported_and_valid_ones_are_loaded() {
        let directory = tempfile::tempdir().unwrap();
        let policy =
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: { name: closed, namespace: shop }\n";
        for (name, text) in [
            ("a.yaml", format!("{policy}spec: {{ podSelectors: {{}} }}\n")),
            ("b.yml", "kind: [".to_owned()),
            ("c.json", r#"{ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "shop" } }"#.to_owned()),
            ("d.txt", "kind: [".to_owned()),
            ("e.yaml", "apiVersion: networking.k8s.io/v1\nkind: NetworkPolcy\nmetadata: { name: typo }\n".to_owned()),
            ("f.yaml", "apiVersion: networking.k8s.io/v1\nkind: Ingress\nmetadata: { name: other }\n".to_owned()),
        ] {
            fs::write(directory.path().join(name), text).unwrap();
        }
        let found = read(directory.path()).unwrap();
        assert_eq!((found.world.policies.len(), found.world.namespaces.len()), (1, 1));
        assert!(found.faults.len() == 3 && found.faults[1].contains("b.yml"), "{:?}", found.faults);
        assert!(found.faults[2].contains("unsupported kind NetworkPolcy"), "{:?}", found.faults);
        assert!(
            found.faults[0].contains("shop/closed") && found.faults[0].contains("podSelectors"),
            "{:?}",
            found.faults
        );
        assert!(read(&directory.path().join("none")).is_err());
    }

    fn write(directory: &Path, name: &str, text: &str) {
        fs::write(directory.join(name).with_extension("json"), text).unwrap();
    }

    fn namespace(name: &str) -> String {
        format!(r#"{{ "apiVersion": "v1", "kind": "Namespace", "metadata": {{ "name": "{name}" }} }}"#)
    }

    /// The numbers of namespaces and faults, if anything changed.
    fn look(reader: &mut Reader, directory: &Path) -> Option<(usize, usize)> {
        reader.read(directory).unwrap().map(|found| (found.world.namespaces.len(), found.faults.len()))
    }

    #[test]
    fn file_changes_are_debounced() {
        let directory = tempfile::tempdir().unwrap();
        let (path, mut reader) = (directory.path(), Reader::default());
        assert_eq!(
            [look(&mut reader, path), look(&mut reader, path)],
            [Some((0, 0)), None],
            "an empty directory is reported"
        );
        write(path, "shop", &namespace("shop"));
        write(path, "bank", &namespace("bank"));
        assert_eq!([(); 3].map(|()| look(&mut reader, path)), [None, Some((2, 0)), None]);
        fs::remove_file(path.join("shop.json")).unwrap();
        assert_eq!([look(&mut reader, path), look(&mut reader, path)], [Some((1, 0)), None]);
    }

    #[test]
    fn an_invalid_file_keeps_its_last_valid_objects() {
        let directory = tempfile::tempdir().unwrap();
        let (path, mut reader) = (directory.path(), Reader::default());
        write(path, "shop", &namespace("shop"));
        assert_eq!(look(&mut reader, path), Some((1, 0)));
        for text in ["", "{ \"kind\": "] {
            write(path, "shop", text);
            assert_eq!([look(&mut reader, path), look(&mut reader, path)], [None, Some((1, 1))], "{text:?}");
        }
        write(path, "shop", &namespace("shopping"));
        assert_eq!([look(&mut reader, path), look(&mut reader, path)], [None, Some((1, 0))]);
    }

    #[test]
    fn a_dump_of_a_large_cluster_is_read() {
        let directory = tempfile::tempdir().unwrap();
        let pod = |number: u32| {
            let labels = "l: a, m: b, n: c, o: d, p: e, q: f, r: g, s: h";
            format!("- {{ apiVersion: v1, kind: Pod, metadata: {{ name: p{number}, labels: {{ {labels} }} }} }}\n")
        };
        let text = format!("kind: List\nitems:\n{}", (0..12_000).map(pod).collect::<String>());
        fs::write(directory.path().join("all.yaml"), text).unwrap();
        let found = read(directory.path()).unwrap();
        assert_eq!((found.world.pods.len(), found.faults), (12_000, Vec::new()));
    }
}
