//! The reasons why a node is unhealthy.

pub mod code;

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use self::code::Code;

const PAGE: &str = concat!(env!("CARGO_PKG_REPOSITORY"), "/blob/main/docs/reference/faults.md");

/// One reason why a node is unhealthy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Fault {
    /// The stable name of this kind of fault, such as `port_blocked`. Later releases may add names.
    pub code: String,
    /// What is wrong.
    pub cause: String,
    /// What to do about it.
    pub remedy: String,
    /// The URL of the code's entry in the manual.
    pub link: String,
    /// The fault's entry in `reasons`.
    pub text: String,
}

impl Fault {
    /// A fault with its code's general remedy, which the text omits.
    pub fn new(code: Code, cause: impl Into<String>) -> Self {
        let (cause, link) = (cause.into(), format!("{PAGE}#{}", code.name));
        Self { code: code.name.to_owned(), text: cause.clone(), cause, remedy: code.remedy.to_owned(), link }
    }

    /// Converts an error of another component or process. These give their remedy, if any, after the first semicolon.
    pub fn from_error(code: Code, error: impl Display) -> Self {
        let text = error.to_string();
        match text.split_once("; ") {
            Some((cause, remedy)) => Self::new(code, cause).with_remedy(remedy),
            None => Self::new(code, text),
        }
    }

    /// Sets a remedy that the text includes.
    #[must_use]
    pub fn with_remedy(self, remedy: impl Into<String>) -> Self {
        let remedy = remedy.into();
        Self { text: format!("{}; {remedy}", self.cause), remedy, ..self }
    }

    /// Names the component that has the fault.
    #[must_use]
    pub fn within(self, component: &str) -> Self {
        Self { cause: format!("{component}: {}", self.cause), text: format!("{component}: {}", self.text), ..self }
    }

    /// Whether the fault has this code.
    #[must_use]
    pub fn is(&self, code: Code) -> bool {
        self.code == code.name
    }
}

/// The faults as `reasons` or `problems`.
#[must_use]
pub fn texts(faults: &[Fault]) -> Vec<String> {
    faults.iter().map(|fault| fault.text.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_code_has_exactly_one_entry_in_the_manual() {
        let page = include_str!("../../../../docs/reference/faults.md");
        let mut entries = Vec::from_iter(page.lines().filter_map(|line| line.strip_prefix("### ")));
        let mut names = Vec::from_iter(code::ALL.iter().map(|code| code.name));
        entries.sort_unstable();
        names.sort_unstable();
        assert_eq!(entries, names);
        assert!(names.is_sorted_by(|one, next| one < next), "two codes have the same name");
    }

    #[test]
    fn an_error_keeps_its_text_and_always_gets_a_remedy() {
        for (error, remedy) in
            [("full; free space; retry", "free space; retry"), ("full", code::DISK_UNWRITABLE.remedy)]
        {
            let fault = Fault::from_error(code::DISK_UNWRITABLE, error).within("disk");
            assert_eq!([&*fault.text, &fault.cause, &fault.remedy], [&format!("disk: {error}"), "disk: full", remedy]);
            assert!(fault.link.starts_with("https://") && fault.link.ends_with("faults.md#disk_unwritable"));
        }
    }
}
