//! Single values: lists, switches and durations.

use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::ops::RangeInclusive;

use clap::builder::{BoolishValueParser, TypedValueParser};
use clap::{Arg, Command};

/// Removes surrounding whitespace and a byte order mark.
pub(crate) fn trim(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim()
}

/// The non-empty items of a list separated by commas or line breaks, trimmed.
pub fn list_items(text: &str) -> impl Iterator<Item = &str> {
    text.split([',', '\n']).map(trim).filter(|item| !item.is_empty())
}

/// A clap value parser for whole seconds, written as a number or with units (`10s`, `1h30m`).
pub fn seconds(range: RangeInclusive<u32>) -> impl Fn(&str) -> Result<u32, String> + Clone {
    move |text| {
        let with_units = || {
            let duration = humantime::parse_duration(trim(text)).ok()?;
            u32::try_from(duration.as_secs()).ok().filter(|_| duration.subsec_nanos() == 0)
        };
        trim(text).parse().ok().or_else(with_units).filter(|seconds| range.contains(seconds)).ok_or_else(|| {
            format!("expected {} to {} whole seconds, such as 10, 10s or 2m", range.start(), range.end())
        })
    }
}

/// The items of a list, or the one value of any other option.
///
/// A list without items stays one (invalid) value: `--peer "$UNSET"` must not start a new mesh.
pub(crate) fn split(arg: &Arg, given: &OsStr) -> Vec<OsString> {
    match given.to_str() {
        Some(text) if arg.get_value_delimiter().is_some() && list_items(text).next().is_some() => {
            list_items(text).map(OsString::from).collect()
        }
        Some(text) => vec![text.trim_end_matches(['\r', '\n']).into()],
        None => vec![given.to_owned()],
    }
}

pub(crate) fn long(arg: &Arg) -> &str {
    arg.get_long().unwrap_or_default()
}

/// `--flag=value` as one word, so that a value is never taken for a flag.
pub(crate) fn option(arg: &Arg, value: &OsStr) -> OsString {
    let mut word = OsString::from(format!("--{}=", long(arg)));
    word.push(value);
    word
}

/// Parses `true`, `no`, `on`, `0` and the like, in any case.
pub(crate) fn boolean(value: &OsStr) -> Option<bool> {
    BoolishValueParser::new().parse_ref(&Command::new("setting"), None, value).ok()
}

/// Validates a value while its source is still known. A switch that is off yields no word.
pub(crate) fn checked_option(arg: &Arg, value: &OsStr) -> Result<Option<OsString>, String> {
    if !arg.get_action().takes_values() {
        let is_on = boolean(value).ok_or_else(|| format!("invalid value {value:?}: expected true or false"))?;
        return Ok(is_on.then(|| format!("--{}", long(arg)).into()));
    }
    let command = Command::new("setting").no_binary_name(true);
    let command = command.arg(Arg::new("value").value_parser(arg.get_value_parser().clone()));
    let Err(error) = command.try_get_matches_from([OsStr::new("--"), value]) else {
        return Ok(Some(option(arg, value)));
    };
    let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
    Err(format!("invalid value {value:?}{cause}; see `{arg}` in --help"))
}
