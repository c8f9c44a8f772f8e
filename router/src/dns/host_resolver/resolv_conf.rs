//! Adds and removes our entry in `resolv.conf(5)`. A file that is unreadable or lists no other server is not modified,
//! because the host could lose its current or pending servers.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use meshwork_dns::ResolvConf;
use meshwork_sys::file::{Durability, Replacement};
use meshwork_sys::subprocess::{self, Limits};

use crate::config::HOST_DNS_LISTEN;

/// The comment that identifies our entry. It must not change, or entries of earlier releases would never be removed.
const MARK: &str = "# meshwork: names of the mesh; where meshd does not run, the next server is asked at once";

/// Our entry.
pub(super) const LINE: &str = "nameserver 127.0.67.53";

/// The stub listener of systemd-resolved.
const RESOLVED: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));

/// Exists if a kubelet runs here. It copies the file into pods with `dnsPolicy: Default`.
const KUBELET: &str = "/var/lib/kubelet";

/// Exists if SELinux is enabled.
const SELINUX: &str = "/sys/fs/selinux/enforce";

/// `chcon` sets one attribute and prints nothing.
const CHCON_LIMITS: Limits = Limits::new(Duration::from_secs(5), 4096);

/// Size limit of the file.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// How the host resolves names.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Resolver {
    /// Through systemd-resolved.
    Resolved,
    /// Through the servers in the file, which has this content.
    File(String),
    /// An unsupported setup, with instructions for the operator.
    Unsupported(String),
}

impl Resolver {
    pub(super) fn detect(file: &Path) -> Self {
        Self::detect_with(file, Path::new(KUBELET))
    }

    fn detect_with(file: &Path, kubelet: &Path) -> Self {
        let text = match read(file) {
            Ok(text) => text,
            Err(error) => {
                return Self::Unsupported(format!("cannot read {}: {error}; list `{LINE}` first", file.display()));
            }
        };
        let servers: Vec<IpAddr> = servers(&text).collect();
        if servers.contains(&RESOLVED) {
            return Self::Resolved;
        }
        let is_manual = servers.first() == Some(&HOST_DNS_LISTEN.ip()) && !text.contains(MARK);
        match obstacle(file, kubelet, &text, &servers).filter(|_| !is_manual) {
            Some(remedy) => Self::Unsupported(remedy),
            None => Self::File(text),
        }
    }
}

/// Why the file must not contain our entry, with a remedy.
fn obstacle(file: &Path, kubelet: &Path, text: &str, servers: &[IpAddr]) -> Option<String> {
    let (name, us, add) = (file.display(), HOST_DNS_LISTEN.ip(), format!("list `{LINE}` first"));
    // A symlink points to a file that another program manages.
    if !fs::symlink_metadata(file).is_ok_and(|kind| kind.is_file()) {
        return Some(format!("{name} is not a regular file; configure the program that generates it to {add}"));
    }
    // A DHCP client may be about to add servers.
    if !has_other_servers(text) {
        return Some(format!("{name} lists no upstream name server; add one"));
    }
    // A local cache may take its upstream servers from this file, which would create a loop.
    if let Some(cache) = servers.iter().find(|server| server.is_loopback() && **server != us) {
        return Some(format!("configure the name server at {cache} to forward mesh names to {us}"));
    }
    if kubelet.exists() {
        return Some(format!(
            "kubelet copies {name} into pods, which cannot reach {us}; point its `resolvConf` at another file and {add}"
        ));
    }
    ResolvConf::parse(text).rotates().then(|| format!("{name} sets `options rotate`; remove that option and {add}"))
}

/// Makes this node the first name server. Idempotent.
pub(super) fn add_entry(file: &Path, text: &str) -> io::Result<()> {
    if servers(text).next() == Some(HOST_DNS_LISTEN.ip()) {
        return Ok(());
    }
    if replace(file, text, &with_ours(text))? {
        tracing::info!(file = %file.display(), "added this node as the host's first name server");
    }
    Ok(())
}

/// Undoes [`add_entry`]. Returns whether the entry existed.
pub(super) fn remove_entry(file: &Path) -> io::Result<bool> {
    let text = match read(file) {
        // Our entry is never added to such a file.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => return Ok(false),
        text => text?,
    };
    let without = without_ours(&text);
    if without == text {
        return Ok(false);
    }
    if replace(file, &text, &without)? { Ok(true) } else { Err(io::Error::other("another program changed the file")) }
}

/// Like [`remove_entry`], but keeps the entry if it is the host's only server.
pub(super) fn suspend_entry(file: &Path) -> io::Result<bool> {
    if read(file).is_ok_and(|text| has_other_servers(&text)) { remove_entry(file) } else { Ok(false) }
}

fn has_other_servers(text: &str) -> bool {
    servers(text).any(|server| server != HOST_DNS_LISTEN.ip())
}

fn servers(text: &str) -> impl Iterator<Item = IpAddr> {
    ResolvConf::parse(text).addresses().into_iter()
}

fn with_ours(text: &str) -> String {
    let text = without_ours(text);
    let is_server = |line: &str| servers(line).next().is_some();
    let before: usize = text.split_inclusive('\n').take_while(|line| !is_server(line)).map(str::len).sum();
    let (head, tail) = text.split_at(before);
    let gap = if head.is_empty() || head.ends_with('\n') { "" } else { "\n" };
    format!("{head}{gap}{MARK}\n{LINE}\n{tail}")
}

fn without_ours(text: &str) -> String {
    let mut is_marked = false;
    let others = text.split_inclusive('\n').filter(|line| {
        let line = line.trim_end();
        let is_ours = line == MARK || is_marked && line == LINE;
        is_marked = line == MARK;
        !is_ours
    });
    others.collect()
}

fn read(file: &Path) -> io::Result<String> {
    let mut text = Vec::new();
    File::open(file)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut text)?;
    let is_whole = text.len() as u64 <= MAX_FILE_BYTES;
    String::from_utf8(text).ok().filter(|_| is_whole).ok_or_else(|| ErrorKind::InvalidData.into())
}

/// Replaces the file atomically. Returns false, without writing, if its content no longer equals `before`.
fn replace(file: &Path, before: &str, text: &str) -> io::Result<bool> {
    // Preserve a symlink by replacing its target.
    let file = &fs::canonicalize(file)?;
    let (kind, new) = (fs::metadata(file)?, file.with_extension("conf.meshwork"));
    let replacement = Replacement::create(&new, kind.mode())?;
    replacement.file().write_all(text.as_bytes())?;
    replacement.file().set_permissions(kind.permissions())?;
    chown(&new, Some(kind.uid()), Some(kind.gid()))?;
    copy_label(file, &new);
    // Waiting for the disk before the comparison leaves other writers almost no time between it and the rename.
    replacement.file().sync_all()?;
    if read(file)? != before {
        return Ok(false);
    }
    replacement.commit(file, Durability::Durable).map(|()| true)
}

/// Copies the SELinux label, without which confined programs could not read the file.
fn copy_label(from: &Path, to: &Path) {
    if Path::new(SELINUX).exists() {
        // Best effort: most programs can read the file regardless.
        let _ = subprocess::run(Command::new("chcon").arg("--reference").args([from, to]), b"", CHCON_LIMITS);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    const PLAIN: &str = "# by hand\nsearch a.example\nnameserver 192.0.2.1\nnameserver 192.0.2.2\n";

    #[test]
    fn the_entry_matches_the_listen_address() {
        assert_eq!(servers(LINE).next(), Some(HOST_DNS_LISTEN.ip()));
        assert_eq!(HOST_DNS_LISTEN.port(), 53, "resolv.conf cannot specify a port");
    }

    #[test]
    fn the_entry_is_inserted_first_and_removed_cleanly() {
        for text in [PLAIN, "", "search a.example\n", "nameserver 192.0.2.1"] {
            let ours = with_ours(text);
            assert_eq!(servers(&ours).next(), Some(HOST_DNS_LISTEN.ip()), "{ours}");
            assert_eq!((with_ours(&ours), without_ours(&ours)), (ours.clone(), text.to_owned()));
        }
        let theirs = format!("{LINE}\n{PLAIN}");
        assert_eq!(without_ours(&theirs), theirs, "a manual entry is kept");
    }

    #[test]
    fn a_file_keeps_its_mode_and_is_written_only_on_change() {
        let folder = tempfile::tempdir().unwrap();
        let [file, kubelet] = ["resolv.conf", "kubelet"].map(|name| folder.path().join(name));
        fs::write(&file, PLAIN).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
        let Resolver::File(text) = Resolver::detect_with(&file, &kubelet) else { panic!("not a plain file") };
        add_entry(&file, &text).unwrap();
        let written = fs::metadata(&file).unwrap();
        assert_eq!(written.mode() & 0o777, 0o640);
        let Resolver::File(text) = Resolver::detect_with(&file, &kubelet) else { panic!("mistaken for a local cache") };
        add_entry(&file, &text).unwrap();
        assert_eq!(fs::metadata(&file).unwrap().ino(), written.ino());
        assert_eq!((remove_entry(&file).unwrap(), remove_entry(&file).unwrap()), (true, false));
        assert_eq!(fs::read_to_string(&file).unwrap(), PLAIN);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        assert!(!remove_entry(&folder.path().join("none")).unwrap());
    }

    #[test]
    fn unsupported_setups_get_instructions() {
        let folder = tempfile::tempdir().unwrap();
        let [file, link, kubelet] = ["resolv.conf", "link", "kubelet"].map(|name| folder.path().join(name));
        let detect = |text: &str| {
            fs::write(&file, text).unwrap();
            Resolver::detect_with(&file, &kubelet)
        };
        assert_eq!(detect("nameserver 127.0.0.53\n"), Resolver::Resolved);
        let advises = |resolver, words: &str| matches!(resolver, Resolver::Unsupported(text) if text.contains(words));
        assert!(advises(detect("nameserver 127.0.0.1\n"), "127.0.0.1 to forward mesh names to 127.0.67.53"));
        assert!(advises(detect("options rotate\nnameserver 192.0.2.1\n"), "rotate"));
        assert_eq!(detect(PLAIN), Resolver::File(PLAIN.to_owned()));
        symlink(&file, &link).unwrap();
        assert!(advises(Resolver::detect_with(&link, &kubelet), LINE));
        fs::create_dir(&kubelet).unwrap();
        assert!(advises(detect(PLAIN), "resolvConf"));
        let by_hand = format!("{LINE}\n{PLAIN}");
        assert_eq!(detect(&by_hand), Resolver::File(by_hand.clone()), "the operator followed the instructions");
    }

    #[test]
    fn files_without_other_readable_servers_are_not_modified() {
        let folder = tempfile::tempdir().unwrap();
        let [file, kubelet] = ["resolv.conf", "kubelet"].map(|name| folder.path().join(name));
        let is_left_alone = || matches!(Resolver::detect_with(&file, &kubelet), Resolver::Unsupported(_));
        assert!(is_left_alone(), "there is none");
        let too_large = PLAIN.repeat(2048);
        for text in [&b""[..], b"search a.example\n", b"# \xff\nnameserver 192.0.2.1\n", too_large.as_bytes()] {
            fs::write(&file, text).unwrap();
            assert!(is_left_alone() && !remove_entry(&file).unwrap());
        }
        let ours_alone = with_ours("");
        fs::write(&file, &ours_alone).unwrap();
        assert!(is_left_alone() && !suspend_entry(&file).unwrap());
        fs::write(&file, with_ours(PLAIN)).unwrap();
        assert!(suspend_entry(&file).unwrap());
        assert_eq!(fs::read_to_string(&file).unwrap(), PLAIN);
    }

    #[test]
    fn concurrent_edits_and_symlinks_are_preserved() {
        let folder = tempfile::tempdir().unwrap();
        let [file, link] = ["resolv.conf", "link"].map(|name| folder.path().join(name));
        fs::write(&file, PLAIN).unwrap();
        add_entry(&file, "nameserver 192.0.2.9\n").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), PLAIN);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        fs::write(&file, with_ours(PLAIN)).unwrap();
        symlink(&file, &link).unwrap();
        assert!(remove_entry(&link).unwrap() && fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read_to_string(&file).unwrap(), PLAIN);
    }
}
