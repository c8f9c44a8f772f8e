//! Labels, and selectors over them (`metav1.LabelSelector`).

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

pub use crate::compat::labels::*;
use crate::names;

/// The labels of a pod, namespace or node.
pub type Labels = BTreeMap<String, String>;

/// Partially known labels. A missing key is unknown, and `None` means known to be absent.
pub type PartlyKnown = BTreeMap<String, Option<String>>;

/// A validated selector, all of whose requirements must match. The default is empty and selects everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(try_from = "RawSelector")]
pub struct LabelSelector(BTreeSet<Requirement>);

/// A selector requirement.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Requirement {
    /// The label exists and has one of these values.
    In(String, BTreeSet<String>),
    /// The label is absent or has none of these values.
    NotIn(String, BTreeSet<String>),
    /// The label exists.
    Exists(String),
    /// The label is absent.
    Absent(String),
}

impl LabelSelector {
    /// Builds a selector from `matchLabels`.
    pub fn of(labels: impl IntoIterator<Item = (String, String)>) -> Self {
        Self(labels.into_iter().map(|(name, value)| Requirement::In(name, [value].into())).collect())
    }

    /// Adds conditions.
    pub(crate) fn and(mut self, demands: Vec<Requirement>) -> Self {
        self.0.extend(demands);
        self
    }

    /// Whether these labels are selected.
    #[must_use]
    pub fn selects(&self, labels: &Labels) -> bool {
        self.0.iter().all(|demand| demand.holds(labels))
    }

    /// Matches partially known labels. Returns `None` if the result depends on an unknown label.
    #[must_use]
    pub fn selects_known(&self, labels: &PartlyKnown) -> Option<bool> {
        all(self.0.iter().map(|demand| labels.get(demand.name()).map(|value| demand.allows(value.as_ref()))))
    }

    /// Whether any requirement uses this key.
    #[must_use]
    pub fn is_about(&self, label: &str) -> bool {
        self.0.iter().any(|demand| demand.name() == label)
    }

    /// A key and value that every match must have, if there is one.
    #[must_use]
    pub fn certain(&self) -> Option<(&str, &str)> {
        self.0.iter().find_map(|demand| match demand {
            Requirement::In(name, values) if values.len() == 1 => Some((name.as_str(), values.first()?.as_str())),
            _ => None,
        })
    }

    /// The requirements.
    pub fn demands(&self) -> impl Iterator<Item = &Requirement> {
        self.0.iter()
    }
}

impl Requirement {
    /// The label key.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::In(name, _) | Self::NotIn(name, _) | Self::Exists(name) | Self::Absent(name) => name,
        }
    }

    /// Whether the labels meet the requirement.
    #[must_use]
    pub fn holds(&self, labels: &Labels) -> bool {
        self.allows(labels.get(self.name()))
    }

    /// Whether the label may have this value, or be absent.
    fn allows(&self, value: Option<&String>) -> bool {
        match self {
            Self::In(_, values) => value.is_some_and(|value| values.contains(value)),
            Self::NotIn(_, values) => value.is_none_or(|value| !values.contains(value)),
            Self::Exists(_) => value.is_some(),
            Self::Absent(_) => value.is_none(),
        }
    }
}

/// Three-valued AND: false if any part is false, otherwise `None` if any part is unknown.
pub(crate) fn all(parts: impl IntoIterator<Item = Option<bool>>) -> Option<bool> {
    let mut all = Some(true);
    for part in parts {
        match part {
            Some(false) => return part,
            Some(true) => {}
            None => all = None,
        }
    }
    all
}

/// A selector before validation.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RawSelector {
    match_labels: Option<Labels>,
    match_expressions: Option<Vec<Expression>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Expression {
    key: String,
    operator: String,
    values: Option<BTreeSet<String>>,
}

/// An invalid selector.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectorError {
    /// The operator is unknown.
    #[error("unknown selector operator `{0}`; use In, NotIn, Exists or DoesNotExist")]
    Operator(String),
    /// Values are missing, or not allowed with this operator.
    #[error("operator {0} takes {1}")]
    Values(&'static str, &'static str),
    /// The label key is invalid.
    #[error("`{0}` is not a valid label key")]
    Name(String),
    /// The label value is invalid.
    #[error("`{0}` is not a valid label value")]
    Value(String),
}

impl TryFrom<RawSelector> for LabelSelector {
    type Error = SelectorError;

    fn try_from(written: RawSelector) -> Result<Self, SelectorError> {
        let labels = written.match_labels.unwrap_or_default().into_iter();
        let labels =
            labels.map(|(name, value)| Ok(Requirement::In(checked_name(name)?, checked_values([value].into())?)));
        let expressions = written.match_expressions.unwrap_or_default().into_iter().map(Requirement::try_from);
        labels.chain(expressions).collect::<Result<_, _>>().map(Self)
    }
}

impl TryFrom<Expression> for Requirement {
    type Error = SelectorError;

    fn try_from(Expression { key, operator, values }: Expression) -> Result<Self, SelectorError> {
        Self::parse(checked_name(key)?, &operator, checked_values(values.unwrap_or_default())?)
    }
}

impl Requirement {
    /// One item of `matchExpressions`, whose key and values have been checked.
    pub(crate) fn parse(name: String, operator: &str, values: BTreeSet<String>) -> Result<Self, SelectorError> {
        match (operator, values.is_empty()) {
            ("In", false) => Ok(Self::In(name, values)),
            ("NotIn", false) => Ok(Self::NotIn(name, values)),
            ("Exists", true) => Ok(Self::Exists(name)),
            ("DoesNotExist", true) => Ok(Self::Absent(name)),
            ("In", true) => Err(SelectorError::Values("In", "values")),
            ("NotIn", true) => Err(SelectorError::Values("NotIn", "values")),
            ("Exists", false) => Err(SelectorError::Values("Exists", "no values")),
            ("DoesNotExist", false) => Err(SelectorError::Values("DoesNotExist", "no values")),
            _ => Err(SelectorError::Operator(operator.to_owned())),
        }
    }
}

/// `[prefix/]name`, where the prefix is a DNS subdomain.
fn checked_name(name: String) -> Result<String, SelectorError> {
    if names::label_key(&name).is_ok() { Ok(name) } else { Err(SelectorError::Name(name)) }
}

fn checked_values(values: BTreeSet<String>) -> Result<BTreeSet<String>, SelectorError> {
    match values.iter().find(|value| names::label_value(value).is_err()) {
        Some(value) => Err(SelectorError::Value(value.clone())),
        None => Ok(values),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn selector(value: serde_json::Value) -> Result<LabelSelector, String> {
        serde_json::from_value(value).map_err(|error| error.to_string())
    }

    fn labels(labels: &[(&str, &str)]) -> Labels {
        labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn all_selector_requirements_must_match() {
        let written = json!({ "matchLabels": { "app": "web" }, "matchExpressions": [
            { "key": "tier", "operator": "NotIn", "values": ["old"] }, { "key": "x", "operator": "DoesNotExist" },
        ] });
        let selector = selector(written).unwrap();
        assert!(selector.selects(&labels(&[("app", "web")])));
        for others in [&[("app", "db")][..], &[("app", "web"), ("tier", "old")], &[("app", "web"), ("x", "")], &[]] {
            assert!(!selector.selects(&labels(others)), "{others:?}");
        }
        assert_eq!(selector.certain(), Some(("app", "web")));
        assert!(LabelSelector::default().selects(&Labels::new()));
    }

    #[test]
    fn an_unknown_label_is_inconclusive() {
        let written = json!({ "matchLabels": { "app": "web" }, "matchExpressions": [
            { "key": "tier", "operator": "NotIn", "values": ["old"] },
        ] });
        let selector = selector(written).unwrap();
        let known = |labels: &[(&str, Option<&str>)]| {
            let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), value.map(str::to_owned)));
            selector.selects_known(&labels.collect())
        };
        assert_eq!(known(&[("app", Some("web")), ("tier", None)]), Some(true), "it is known to have no tier");
        assert_eq!(known(&[("app", Some("web"))]), None);
        assert_eq!(known(&[("tier", Some("old"))]), Some(false), "whatever the other one is");
        assert!(selector.is_about("tier") && !selector.is_about("old"));
    }

    #[test]
    fn invalid_selectors_are_rejected_with_a_reason() {
        let expression = |operator: &str, values: serde_json::Value| {
            selector(json!({ "matchExpressions": [{ "key": "a", "operator": operator, "values": values }] }))
        };
        for (wrong, reason) in [
            (expression("Is", json!(["b"])), "unknown selector operator"),
            (expression("In", json!([])), "takes values"),
            (expression("Exists", json!(["b"])), "takes no values"),
            (expression("In", json!(["b/c"])), "not a valid label value"),
            (selector(json!({ "matchLabels": { "a b": "c" } })), "not a valid label key"),
            (selector(json!({ "matchLabel": {} })), "unknown field"),
        ] {
            assert!(wrong.as_ref().unwrap_err().contains(reason), "{wrong:?}");
        }
        assert!(selector(json!({ "matchLabels": { "example.com/a.b_c": "" } })).is_ok());
    }
}
