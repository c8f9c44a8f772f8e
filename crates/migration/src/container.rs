//! Reads a container's variables and options as the kubelet, a shell and Go's flag parser do.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::error::{Error, Result};
use crate::source::{ConfigMaps, Setting};
use crate::{items, text};

/// Limit on a container's variables and arguments together. References to variables can grow them exponentially.
pub(crate) const MAX_BYTES: usize = 64 << 10;

const SHELLS: [&str; 4] = ["sh", "ash", "bash", "dash"];

/// A container's variables and options.
#[derive(Default)]
pub(crate) struct Container {
    /// `None` for a value that is not read, such as one in a Secret.
    pub(crate) variables: BTreeMap<String, Option<String>>,
    /// The Secrets that variables come from.
    pub(crate) secrets: BTreeMap<String, String>,
    /// The Secrets of `envFrom`, whose variables are unknown.
    pub(crate) imported_secrets: Vec<String>,
    /// `command` and `args`.
    pub(crate) words: Vec<String>,
    /// The size of what has been read.
    bytes: usize,
}

impl Container {
    pub(crate) fn read(spec: &Value, namespace: &str, config_maps: ConfigMaps<'_>) -> Result<Self> {
        let mut container = Self::default();
        for source in items(&spec["envFrom"]) {
            container.imported_secrets.extend(source["secretRef"]["name"].as_str().map(str::to_owned));
            let Some(name) = source["configMapRef"]["name"].as_str() else { continue };
            for (key, value) in config_maps(namespace, name)?["data"].as_object().into_iter().flatten() {
                container.set(format!("{}{key}", text(&source["prefix"])), Some(text(value).to_owned()))?;
            }
        }
        for variable in items(&spec["env"]) {
            let (name, from) = (text(&variable["name"]).to_owned(), &variable["valueFrom"]);
            let value = if let Some(map) = from["configMapKeyRef"]["name"].as_str() {
                Some(text(&config_maps(namespace, map)?["data"][text(&from["configMapKeyRef"]["key"])]).to_owned())
            } else {
                from.is_null().then(|| container.expand(text(&variable["value"]))).transpose()?
            };
            container
                .secrets
                .extend(from["secretKeyRef"]["name"].as_str().map(|secret| (name.clone(), secret.to_owned())));
            container.set(name, value)?;
        }
        container.read_words(items(&spec["command"]).chain(items(&spec["args"])).map(text))?;
        // Both programs treat an empty variable as unset.
        container.variables.retain(|_, value| value.as_ref().is_none_or(|value| !value.trim().is_empty()));
        Ok(container)
    }

    fn set(&mut self, name: String, value: Option<String>) -> Result<()> {
        self.count(name.len() + value.as_ref().map_or(0, String::len))?;
        self.variables.insert(name, value);
        Ok(())
    }

    fn count(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > MAX_BYTES { Err(Error::TooLarge) } else { Ok(()) }
    }

    /// Replaces the script of a shell, and drops the shell's own options.
    fn read_words<'a>(&mut self, words: impl Iterator<Item = &'a str>) -> Result<()> {
        let (mut is_for_shell, mut is_script, mut is_option_value) = (false, false, false);
        for word in words {
            let word = self.expand(word)?;
            self.count(word.len())?;
            if std::mem::take(&mut is_option_value) {
                continue;
            }
            if word == "-c" || is_for_shell && word.starts_with('-') {
                let has = |letter| !word.starts_with("--") && word.contains(letter);
                is_script |= has('c');
                // As in `-o pipefail`.
                is_option_value = has('o');
            } else if std::mem::take(&mut is_script) {
                is_for_shell = false;
                self.words.extend(script_words(&word));
            } else {
                is_for_shell = word.rsplit('/').next().is_some_and(|program| SHELLS.contains(&program));
                self.words.push(word);
            }
        }
        Ok(())
    }

    /// Substitutes `$(NAME)` and `$$` in one pass, as the kubelet does, except for secrets.
    fn expand(&self, mut rest: &str) -> Result<String> {
        let mut expanded = String::new();
        while let Some((before, after)) = rest.split_once('$') {
            expanded.push_str(before);
            let Some(reference) = after.strip_prefix('(') else {
                expanded.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
                continue;
            };
            let Some((name, after)) = reference.split_once(')') else { return Ok(format!("{expanded}$({reference}")) };
            match self.variables.get(name).and_then(Option::as_deref) {
                Some(value) if value.is_empty() || !is_secret(name) => expanded.push_str(value),
                _ => expanded.extend(["$(", name, ")"]),
            }
            if expanded.len() > MAX_BYTES {
                return Err(Error::TooLarge);
            }
            rest = after;
        }
        Ok(expanded + rest)
    }

    /// A variable that the plan depends on.
    pub(crate) fn variable(&self, name: &str) -> Result<Option<&str>> {
        match self.variables.get(name) {
            Some(None) => Err(Error::Hidden(name.to_owned())),
            value => Ok(value.and_then(Option::as_deref).map(str::trim)),
        }
    }

    /// Rows for the Secrets whose variables could not be translated.
    pub(crate) fn unread(&self) -> impl Iterator<Item = Setting> {
        let unread = |name| Setting::new(format!("variables in Secret {name}"), "not read; translate them yourself");
        self.imported_secrets.iter().map(unread)
    }
}

/// The words of all commands of a shell script, without quotes and comments.
fn script_words(script: &str) -> Vec<String> {
    let script = script.replace("\r\n", "\n").replace("\\\n", "");
    let words = shlex::split(&script).unwrap_or_else(|| script.split_whitespace().map(str::to_owned).collect());
    words.iter().map(|word| word.trim_end_matches([';', '&']).to_owned()).collect()
}

/// Whether the value of a Boolean option turns it off, as in Go's `strconv.ParseBool`.
pub(crate) fn is_false(value: &str) -> bool {
    ["0", "f", "false"].iter().any(|word| value.eq_ignore_ascii_case(word))
}

fn is_secret(name: &str) -> bool {
    ["password", "token"].iter().any(|word| name.to_ascii_lowercase().contains(word))
}

/// The options in a Go program's arguments: `-name`, `--name`, `--name=value` or `--name value`.
pub(crate) fn options<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<(String, String)> {
    let (mut words, mut options) = (words.into_iter().peekable(), Vec::new());
    while let Some(word) = words.next() {
        let Some(option) = word.strip_prefix('-').map(|rest| rest.trim_start_matches('-')) else { continue };
        if option.is_empty() {
            continue;
        }
        // A name is printed, so it must not include a value that follows a space in the same argument.
        let (name, value) =
            option.split_once(|letter: char| letter == '=' || letter.is_whitespace()).unwrap_or_else(|| {
                (option, words.next_if(|next| is_secret(option) || !next.starts_with('-')).unwrap_or_default())
            });
        options.push((name.to_owned(), value.to_owned()));
    }
    options
}
