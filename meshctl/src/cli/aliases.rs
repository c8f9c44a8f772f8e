//! The released names of commands that now belong to a noun.
//!
//! A clap alias cannot span levels, and hidden subcommands appear in shell completions, so the words are replaced
//! before parsing. Only the command's name changes, never an option or an argument.

use std::ffi::OsStr;

use clap::CommandFactory as _;

use super::Cli;

/// The first released name of a command, and its current name.
const MOVED: &[(&str, &str)] = &[
    ("peers", "peer list"),
    ("connections", "peer connections"),
    ("paths", "peer paths"),
    ("ping", "peer ping"),
    ("map", "peer map"),
    ("connect", "peer connect"),
    ("forget", "peer forget"),
    ("seal", "peer encryption force"),
    ("unseal", "peer encryption auto"),
    ("clusters", "cluster list"),
    ("invite", "cluster invite"),
    ("events", "node events"),
    ("log", "node log"),
    ("drain", "node drain"),
    ("expose", "node expose"),
    ("hide", "node hide"),
    ("netcheck", "check underlay"),
    ("connectivity test", "check connectivity"),
    ("floating", "ipam floating"),
    ("routes", "route list"),
    ("bgp", "route bgp"),
    ("multicast", "route multicast"),
    ("services", "service list"),
];

/// Never translated back: `peer remove` is older than `rmpeer`, and `check` has other subcommands.
const SYNONYMS: &[(&str, &str)] = &[("rmpeer", "peer remove"), ("connectivity", "check")];

/// The arguments as [`Cli`] parses them. They exclude the binary's name.
pub(crate) fn to_current<W: AsRef<OsStr> + From<&'static str>>(words: Vec<W>) -> Vec<W> {
    rename(words, &[MOVED, SYNONYMS].concat())
}

/// The arguments as every release that has the command accepts them.
pub(crate) fn to_released(words: Vec<String>) -> Vec<String> {
    rename(words, &Vec::from_iter(MOVED.iter().map(|&(released, current)| (current, released))))
}

/// Applies the first pair that matches the command.
fn rename<W: AsRef<OsStr> + From<&'static str>>(mut words: Vec<W>, names: &[(&str, &'static str)]) -> Vec<W> {
    let positions = command_positions(&words);
    let found = names.iter().find_map(|(from, to)| {
        let name = positions.get(..from.split(' ').count())?;
        name.iter().map(|&at| words[at].as_ref()).eq(from.split(' ').map(OsStr::new)).then_some((name, to))
    });
    if let Some(([first, rest @ ..], to)) = found {
        for &at in rest.iter().rev() {
            words.remove(at);
        }
        words.splice(*first..=*first, to.split(' ').map(W::from));
    }
    words
}

/// The positions of the command and the words after it, without global options, which may stand anywhere.
fn command_positions(words: &[impl AsRef<OsStr>]) -> Vec<usize> {
    let root = Cli::command();
    let takes_value = |word: &str| {
        root.get_arguments().filter(|option| option.get_action().takes_values()).any(|option| {
            option.get_long().is_some_and(|long| word.strip_prefix("--") == Some(long))
                || option.get_short().is_some_and(|short| word.chars().eq(['-', short]))
        })
    };
    let is_command = |word: &str| {
        root.find_subcommand(word).is_some() || MOVED.iter().chain(SYNONYMS).any(|(released, _)| *released == word)
    };
    let word = |at: usize| words[at].as_ref().to_str().unwrap_or_default();
    (0..words.len())
        .filter(|&at| !word(at).starts_with('-') && (at == 0 || !takes_value(word(at - 1))))
        // `help`, or the value in `--wait false`, can precede the command.
        .skip_while(|&at| !is_command(word(at)))
        .collect()
}
