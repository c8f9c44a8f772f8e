//! A problem in a manifest, with its location.

use std::fmt;
use std::path::Path;

use serde::Serialize;

use crate::explain::PolicyQuery;

/// How serious a problem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Severity {
    /// The manifest is invalid, or cannot be enforced as written.
    Error,
    /// kubectl would do the same as Meshwork, but it is probably not what was meant.
    Warning,
}

/// The verdicts that a problem makes uncertain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AffectedScope {
    None,
    Namespace(String),
    All,
}

/// A problem in a manifest. It is displayed as `FILE:LINE: MESSAGE`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Diagnostic {
    /// The file or directory.
    pub file: String,
    /// Counted from 1; `None` if the problem is with the whole file.
    pub line: Option<usize>,
    /// How serious it is.
    pub severity: Severity,
    /// The object, the field and the cause.
    pub message: String,
    #[serde(skip)]
    affected: AffectedScope,
}

impl Diagnostic {
    pub(super) fn error(file: &Path, line: Option<usize>, message: String, affected: AffectedScope) -> Self {
        Self { file: file.display().to_string(), line, severity: Severity::Error, message, affected }
    }

    pub(super) fn warning(file: &Path, line: Option<usize>, message: String) -> Self {
        Self { severity: Severity::Warning, ..Self::error(file, line, message, AffectedScope::None) }
    }

    /// Whether this is about unreadable input that could change the verdict on a connection.
    #[must_use]
    pub fn could_change(&self, question: &PolicyQuery) -> bool {
        match &self.affected {
            AffectedScope::None => false,
            AffectedScope::Namespace(name) => {
                [&question.from, &question.to].iter().any(|pod| pod.namespace == *name || pod.as_address().is_some())
            }
            AffectedScope::All => true,
        }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = self.line.map(|line| format!(":{line}")).unwrap_or_default();
        let warning = if self.severity == Severity::Warning { "warning: " } else { "" };
        write!(f, "{}{line}: {warning}{}", self.file, self.message)
    }
}
