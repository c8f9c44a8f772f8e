//! The objects of all files together.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;

use super::contents::Contents;
use super::diagnostic::{AffectedScope, Diagnostic};
use super::{Reader, read_bounded};
use crate::manifest::Object;
use crate::policy::{Action, PolicyName};
use crate::world::{PodName, World};

/// What a set of manifests holds.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Snapshot {
    /// The objects, with fail-closed substitutes for invalid policies.
    pub world: World,
    /// The problems, by file.
    pub diagnostics: Vec<Diagnostic>,
}

impl Snapshot {
    /// Reads a file, or a directory with its subdirectories.
    ///
    /// # Errors
    /// The path does not exist or cannot be listed.
    pub fn of_path(path: &Path) -> io::Result<Self> {
        Ok(Reader::default().poll(path)?.unwrap_or_default())
    }

    /// Reads a stream as if it were a file called `name`.
    ///
    /// # Errors
    /// The stream fails or exceeds the size limit of a file.
    pub fn of_stream(name: &Path, stream: impl Read) -> io::Result<Self> {
        Ok(Self::combine([(name, &Contents::parse(name, &read_bounded(stream)?))]))
    }

    /// Of two objects with one name the later counts, as with `kubectl apply`. An earlier policy still denies.
    pub(super) fn combine<'a>(files: impl IntoIterator<Item = (&'a Path, &'a Contents)>) -> Self {
        let (mut snapshot, mut defined, mut shadowed) = (Self::default(), BTreeMap::new(), 0);
        for (file, contents) in files {
            snapshot.diagnostics.extend_from_slice(&contents.diagnostics);
            for new in &contents.definitions {
                snapshot.world.put(new.object.clone());
                let earlier = defined.insert(new.object.name(), (file, new));
                let Some((old_file, old)) = earlier.filter(|(_, old)| old.object != new.object) else { continue };
                let message = format!(
                    "duplicate name: a different {} is defined at {}:{}; rename or remove one of the two",
                    new.object.name(),
                    old_file.display(),
                    old.line
                );
                snapshot.diagnostics.push(Diagnostic::error(file, Some(new.line), message, affected(&new.object)));
                if let Object::Policy(mut name, mut policy) = old.object.clone() {
                    shadowed += 1;
                    name.name = format!("{}@{shadowed}", name.name);
                    for rules in policy.ingress.iter_mut().chain(&mut policy.egress) {
                        rules.retain(|rule| rule.action == Action::Deny);
                    }
                    snapshot.world.policies.insert(name, policy);
                }
            }
        }
        snapshot
    }
}

fn affected(object: &Object) -> AffectedScope {
    match object {
        Object::Namespace(namespace, _)
        | Object::Pod(PodName { namespace, .. }, _)
        | Object::Policy(PolicyName { namespace: Some(namespace), .. }, _) => {
            AffectedScope::Namespace(namespace.clone())
        }
        Object::Node(..) | Object::Policy(..) => AffectedScope::All,
    }
}
