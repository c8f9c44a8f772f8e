//! `meshctl secret generate`.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use meshwork_identity::Secret;

use crate::output::text_to_stdout;

pub(crate) fn random() -> anyhow::Result<Secret> {
    let mut random = [0; 32];
    // Unlike /dev/urandom, this blocks until the kernel's RNG is seeded.
    let source = File::open("/dev/random").and_then(|mut source| source.read_exact(&mut random));
    source.context("cannot read /dev/random")?;
    Ok(Secret::generate(random))
}

/// Generates a secret and writes it to a new file or to standard output.
pub(crate) fn generate(file: Option<&Path>) -> anyhow::Result<()> {
    let text = random()?.to_hex();
    match file {
        Some(path) => write(path, &text),
        None => text_to_stdout(&format!("{}\n", *text)),
    }
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let mut file =
        opened.with_context(|| format!("cannot create {} (existing files are never overwritten)", path.display()))?;
    let written = writeln!(file, "{text}").and_then(|()| file.sync_all());
    written.with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_secret_file_is_private_readable_by_the_daemon_and_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        generate(Some(&path)).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert!(Secret::parse_hex(&text).is_ok() && text.len() == 65);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(generate(Some(&path)).is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
    }

    #[test]
    fn two_secrets_differ() {
        let directory = tempfile::tempdir().unwrap();
        let [one, two] = ["1", "2"].map(|name| {
            generate(Some(&directory.path().join(name))).unwrap();
            fs::read(directory.path().join(name)).unwrap()
        });
        assert_ne!(one, two);
    }
}
