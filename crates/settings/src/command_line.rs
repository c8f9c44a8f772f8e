//! The command line into which flags, variables and file keys are merged.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::iter::Peekable;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use clap::{Arg, ArgAction, Command, Parser};

use crate::{SettingsError, Sources, file, value};

/// The words that belong to the binary or to one subcommand, beginning with its name.
struct Level<'a> {
    command: &'a Command,
    words: Vec<OsString>,
}

/// The first source that sets an option wins.
pub(crate) struct CommandLine<'a> {
    levels: Vec<Level<'a>>,
    /// The options set so far, by long flag.
    values: BTreeMap<&'a str, Vec<OsString>>,
    pub(crate) sources: Sources,
}

impl<'a> CommandLine<'a> {
    /// Normalises the values of known options. Everything else is left for clap to judge.
    pub(crate) fn new(command: &'a Command, words: &[OsString]) -> Self {
        let mut words = words.iter().cloned().peekable();
        let mut level = Level { command, words: vec![words.next().unwrap_or_default()] };
        let (mut levels, mut values) = (Vec::new(), BTreeMap::new());
        while let Some(word) = words.next_if(|word| word != "--") {
            if let Some(command) = level.command.find_subcommand(&word) {
                levels.push(std::mem::replace(&mut level, Level { command, words: vec![word] }));
            } else if let Some((arg, attached)) = find_option(level.command, &word) {
                if let Some(is_on) = switch_value(level.command, arg, attached.as_deref(), &mut words) {
                    let flag = OsString::from(format!("--{}", value::long(arg)));
                    level.words.retain(|earlier| *earlier != flag);
                    level.words.extend(is_on.then_some(flag));
                    values.insert(value::long(arg), Vec::new());
                    continue;
                }
                let takes_next = arg.get_action().takes_values() && !arg.is_require_equals_set();
                let is_value = |next: &OsString| takes_next && !matches!(next.as_bytes(), [b'-', _, ..]);
                let given = attached.or_else(|| words.next_if(is_value));
                let items = given.map(|given| value::split(arg, &given)).unwrap_or_default();
                if items.is_empty() {
                    level.words.push(word);
                }
                level.words.extend(items.iter().map(|item| value::option(arg, item)));
                values.insert(value::long(arg), items);
            } else {
                level.words.push(word);
            }
        }
        level.words.extend(words);
        levels.push(level);
        Self { levels, values, sources: Sources::default() }
    }

    pub(crate) fn add_environment(&mut self, lookup: impl Fn(&OsStr) -> Option<OsString>) -> Result<(), SettingsError> {
        for depth in 0..self.levels.len() {
            for arg in self.levels[depth].command.get_arguments() {
                let Some(name) = arg.get_env() else { continue };
                let given = lookup(name).unwrap_or_default();
                let given = given.to_str().map_or(&*given, |text| value::trim(text).as_ref());
                if !given.is_empty() {
                    self.add(depth, arg, value::split(arg, given), format!("environment variable {}", name.display()))
                        .map_err(|message| SettingsError::Variable(name.display().to_string(), message))?;
                }
            }
        }
        Ok(())
    }

    pub(crate) fn add_file(&mut self, path: &Path, text: &str) -> Result<(), String> {
        for (arg, items) in file::entries(self.levels[0].command, text)? {
            let source = format!("configuration file {}: {}", path.display(), value::long(arg));
            self.add(0, arg, items, source).map_err(|message| format!("{}: {message}", value::long(arg)))?;
        }
        Ok(())
    }

    fn add(&mut self, depth: usize, arg: &'a Arg, items: Vec<OsString>, source: String) -> Result<(), String> {
        if !self.values.contains_key(value::long(arg)) {
            let words = items.iter().map(|item| value::checked_option(arg, item)).collect::<Result<Vec<_>, _>>()?;
            self.levels[depth].words.splice(1..1, words.into_iter().flatten());
            self.sources.insert(value::long(arg), source);
            self.values.insert(value::long(arg), items);
        }
        Ok(())
    }

    /// The value of a top-level option.
    pub(crate) fn value_of(&self, long: &str) -> Option<&OsString> {
        self.levels[0].command.get_arguments().find(|arg| arg.get_long() == Some(long))?;
        self.values.get(long)?.first()
    }

    pub(crate) fn words(&self) -> impl Iterator<Item = &OsString> {
        self.levels.iter().flat_map(|level| &level.words)
    }

    pub(crate) fn parse<T: Parser>(&self) -> Result<T, clap::Error> {
        T::from_arg_matches(&verbatim(T::command()).try_get_matches_from(self.words())?)
    }
}

/// The option that a word names, with the value attached by `=`.
fn find_option<'a>(command: &'a Command, word: &OsStr) -> Option<(&'a Arg, Option<OsString>)> {
    let mut parts = word.as_bytes().splitn(2, |byte| *byte == b'=').map(OsStr::from_bytes);
    let name = parts.next()?.to_str()?;
    let is_named = |arg: &&Arg| match name.strip_prefix("--") {
        Some(long) => value::long(arg) == long || arg.get_all_aliases().is_some_and(|aliases| aliases.contains(&long)),
        None => arg.get_short().is_some_and(|short| name.chars().eq(['-', short])),
    };
    let arg = command.get_arguments().filter(|arg| arg.get_long().is_some()).find(is_named)?;
    Some((arg, parts.next().map(OsStr::to_owned)))
}

/// The value of `--switch=false`, or of `--switch false` if the word cannot be a positional argument.
fn switch_value(
    command: &Command,
    arg: &Arg,
    attached: Option<&OsStr>,
    words: &mut Peekable<impl Iterator<Item = OsString>>,
) -> Option<bool> {
    match (arg.get_action(), attached) {
        (ArgAction::SetTrue, Some(attached)) => value::boolean(attached),
        (ArgAction::SetTrue, None) if command.get_positionals().next().is_none() => value::boolean(
            &words.next_if(|next| value::boolean(next).is_some() && command.find_subcommand(next).is_none())?,
        ),
        _ => None,
    }
}

/// Keeps clap from reading the environment and splitting lists a second time.
fn verbatim(command: Command) -> Command {
    let plain = |arg: Arg| if arg.get_long().is_some() { arg.env(None).value_delimiter(None) } else { arg };
    command.mut_args(plain).mut_subcommands(verbatim)
}
