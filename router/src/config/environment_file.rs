//! Reads the service's `EnvironmentFile` (systemd.exec(5)) for `meshd redeem-token`, which systemd does not start.
//!
//! Quoted values that span lines are not supported.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

/// As in `deploy/debian/meshwork.service`.
const PATH: &str = "/etc/meshwork/meshd.env";

/// The variables that the service will have. A missing file has none.
pub(crate) fn read() -> Result<BTreeMap<String, String>, String> {
    match meshwork_settings::read_file(Path::new(PATH)) {
        Ok(text) => Ok(parse(&text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(error) => Err(format!("cannot read {PATH}: {error}")),
    }
}

/// A variable for redeeming a token. The service's wins, because the daemon will have to connect with it. If the service has a
/// proxy, the shell's proxy and exceptions are ignored.
pub(crate) fn variable(
    service: &BTreeMap<String, String>,
    shell: impl Fn(&str) -> Option<String>,
    name: &str,
) -> Option<String> {
    let is_set = |name: &str| service.get(name).is_some_and(|value| !value.trim().is_empty());
    let has_proxy = ["MESHD_TCP_PROXY", "HTTPS_PROXY", "https_proxy"].into_iter().any(is_set);
    let is_ignored = has_proxy && name.to_ascii_uppercase().ends_with("_PROXY");
    service.get(name).cloned().or_else(|| shell(name).filter(|_| !is_ignored))
}

/// The last assignment of a name wins.
pub(crate) fn parse(text: &str) -> BTreeMap<String, String> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let lines = text.lines().filter(|line| !line.trim_start().starts_with(['#', ';']));
    let joined = lines.collect::<Vec<_>>().join("\n").replace("\\\n", "");
    let assignments = joined.lines().filter_map(|line| line.split_once('='));
    assignments.map(|(name, value)| (name.trim().to_owned(), unquote(value.trim()))).collect()
}

fn unquote(value: &str) -> String {
    let within = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
    if let Some(verbatim) = within('\'') {
        return verbatim.to_owned();
    }
    let quoted = within('"');
    let (mut chars, mut unescaped) = (quoted.unwrap_or(value).chars().peekable(), String::new());
    while let Some(char) = chars.next() {
        let escaped = chars.next_if(|next| char == '\\' && (quoted.is_none() || "\"\\`$".contains(*next)));
        unescaped.push(escaped.unwrap_or(char));
    }
    unescaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proxy_of_the_service_is_not_mixed_with_that_of_the_shell() {
        let get = |file: &str, name: &str| variable(&parse(file), |_| Some("shell".to_owned()), name);
        assert_eq!(get("HTTPS_PROXY=a", "HTTPS_PROXY").as_deref(), Some("a"));
        for name in ["MESHD_TCP_PROXY", "NO_PROXY", "no_proxy"] {
            assert_eq!(get("HTTPS_PROXY=a", name), None);
            assert_eq!(get("MESHD_LOG=debug", name).as_deref(), Some("shell"));
        }
        assert_eq!(get("HTTPS_PROXY=a", "MESHD_TCP_FALLBACK").as_deref(), Some("shell"));
    }

    #[test]
    fn comments_quotes_escapes_and_continued_lines_are_read() {
        let text = "# A=no\n;B=no\n\rA=old\n A = x=$y#z \r\nB='a\\b'\rC=\"a\\b\\\"\"\nD=a\\$,\\\nb\nword\n";
        let expected = [("A", "x=$y#z"), ("B", "a\\b"), ("C", "a\\b\""), ("D", "a$,b")];
        assert_eq!(parse(text), expected.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
    }
}
