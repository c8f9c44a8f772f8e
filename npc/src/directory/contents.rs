//! The objects of one file, and what replaces those that an edit made invalid.

use std::collections::BTreeSet;
use std::path::Path;

use super::diagnostic::{AffectedScope, Diagnostic, Severity};
use super::recovery;
use super::text::{self, Document};
use crate::manifest::{Entry, Object, Validity, entries, join};
use crate::sources::ObjectName;

/// Problems listed for one file. The rest are counted.
const MAX_DIAGNOSTICS: usize = 100;

#[derive(Debug)]
pub(super) struct Definition {
    pub(super) object: Object,
    /// The first line of its document.
    pub(super) line: usize,
    /// The object as a document of its own; `None` if it is a guess or a fail-closed substitute.
    source: Option<String>,
}

impl Definition {
    const fn is_usable(&self) -> bool {
        self.source.is_some()
    }
}

#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) definitions: Vec<Definition>,
    pub(super) diagnostics: Vec<Diagnostic>,
    /// An earlier object that is missing now may be in an unreadable part, and not deleted.
    has_unreadable_part: bool,
    /// There is no document at all, as after a failed `generate > file`.
    is_blank: bool,
}

impl Contents {
    pub(super) fn parse(file: &Path, bytes: &[u8]) -> Self {
        let mut contents = Self { is_blank: true, ..Self::default() };
        text::documents(&text::decode(bytes)).for_each(|document| contents.add(file, &document));
        if contents.diagnostics.len() > MAX_DIAGNOSTICS {
            let more = contents.diagnostics.drain(MAX_DIAGNOSTICS..).count();
            let affected = if contents.has_unreadable_part { AffectedScope::All } else { AffectedScope::None };
            contents.diagnostics.push(Diagnostic::error(file, None, format!("{more} more problems"), affected));
        }
        contents
    }

    pub(super) fn unreadable(file: &Path, cause: &str) -> Self {
        let diagnostic = Diagnostic::error(file, None, format!("cannot read: {cause}"), AffectedScope::All);
        Self { diagnostics: vec![diagnostic], has_unreadable_part: true, ..Self::default() }
    }

    /// For a file without a manifest extension. Warns if it begins like a policy.
    pub(super) fn skipped(file: &Path, start: &[u8]) -> Self {
        let is_policy = |line: &str| line.contains("kind") && line.contains("NetworkPolicy");
        let warning = text::decode(start).lines().position(is_policy).map(|index| {
            let message = "this policy is not read; rename the file to .yaml, .yml or .json, or to .disabled";
            Diagnostic::warning(file, Some(index + 1), message.to_owned())
        });
        Self { diagnostics: warning.into_iter().collect(), ..Self::default() }
    }

    fn add(&mut self, file: &Path, document: &Document<'_>) {
        let Document { parsed, offset, .. } = document;
        self.is_blank &= parsed.value.is_null() && parsed.error.is_none();
        let entries = entries(&parsed.value, parsed.error.is_none());
        if let Some(error) = &parsed.error {
            let message = format!("syntax error: {}", error.message);
            self.diagnostics.push(Diagnostic::error(file, Some(offset + error.line), message, AffectedScope::All));
            self.has_unreadable_part = true;
        }
        self.report(file, document, &entries);
        self.has_unreadable_part |= parsed.hides_object;
        let line = document.first_line();
        for mut entry in entries {
            if let (false, Some(Object::Policy(_, policy))) = (entry.complete, &mut entry.object) {
                recovery::fail_closed(policy, document, &entry.path);
            }
            self.has_unreadable_part |= entry.validity == Validity::Unreadable;
            let source = (entry.validity == Validity::Usable && !parsed.hides_object).then(|| entry.to_document());
            self.definitions.extend(entry.object.map(|object| Definition { object, line, source }));
        }
    }

    fn report(&mut self, file: &Path, document: &Document<'_>, entries: &[Entry<'_>]) {
        for warning in &document.parsed.warnings {
            let line = Some(document.offset + warning.line);
            self.diagnostics.push(Diagnostic::warning(file, line, warning.message.clone()));
        }
        let mut problems = Vec::new();
        for entry in entries.iter().filter(|entry| entry.complete) {
            problems.extend(entry.errors.iter().map(|error| (entry, error, Severity::Error)));
            problems.extend(entry.warnings.iter().map(|warning| (entry, warning, Severity::Warning)));
        }
        let paths: Vec<String> = problems.iter().map(|(entry, error, _)| join(&entry.path, &error.path)).collect();
        for ((entry, error, severity), line) in problems.into_iter().zip(document.lines(&paths)) {
            let affected = match entry.validity {
                Validity::Usable | Validity::InvalidSpec => AffectedScope::None,
                Validity::Unreadable => entry.namespace.clone().map_or(AffectedScope::All, AffectedScope::Namespace),
            };
            let message = match &entry.object {
                Some(object) => format!("{}: {error}", object.name()),
                None if entry.kind.is_empty() || entry.name.is_empty() => error.to_string(),
                None => format!("{} {}: {error}", entry.kind, entry.name),
            };
            self.diagnostics.push(match severity {
                Severity::Error => Diagnostic::error(file, Some(line), message, affected),
                Severity::Warning => Diagnostic::warning(file, Some(line), message),
            });
        }
    }

    /// A manifest with the last good version of each object.
    pub(super) fn good_versions(&self) -> String {
        self.definitions
            .iter()
            .filter_map(|definition| definition.source.as_deref())
            .collect::<Vec<_>>()
            .join("\n---\n")
    }

    /// Whether this version replaces an earlier one completely.
    pub(super) fn is_good(&self) -> bool {
        !self.has_unreadable_part && !self.is_blank && self.definitions.iter().all(Definition::is_usable)
    }

    /// Keeps the earlier version of each object that is now invalid or may be in an unreadable part.
    pub(super) fn fall_back_on(&mut self, file: &Path, earlier: Self) {
        let names = |usable: bool| -> BTreeSet<ObjectName> {
            self.definitions.iter().filter(|new| new.is_usable() == usable).map(|new| new.object.name()).collect()
        };
        let (usable, invalid) = (names(true), names(false));
        let mut kept = earlier.definitions;
        kept.retain(|old| match old.object.name() {
            name if usable.contains(&name) => false,
            name if invalid.contains(&name) => old.is_usable(),
            _ => self.has_unreadable_part || self.is_blank,
        });
        let Some(first) = kept.first() else { return };
        let others = if kept.len() > 1 { format!(" and {} more", kept.len() - 1) } else { String::new() };
        let message = format!(
            "the file is {}; the previous version of {}{others} stays in force until the file is fixed or removed",
            if self.is_blank { "empty" } else { "invalid" },
            first.object.name()
        );
        match self.diagnostics.iter_mut().rfind(|diagnostic| diagnostic.severity == Severity::Error) {
            Some(last) => last.message = format!("{} ({message})", last.message),
            None => self.diagnostics.push(Diagnostic::error(file, None, message, AffectedScope::None)),
        }
        let names: BTreeSet<ObjectName> = kept.iter().map(|old| old.object.name()).collect();
        self.definitions.retain(|new| !names.contains(&new.object.name()));
        self.definitions.extend(kept);
    }
}
