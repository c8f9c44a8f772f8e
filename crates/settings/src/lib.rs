//! Reads settings from flags, environment variables and a TOML file, in that order of precedence.
//!
//! A setting is declared once, as a clap argument. All three sources are normalised and translated into one command line, so
//! they accept the same values:
//!
//! - An argument with `env` is also a key of the file, named like its long flag.
//! - An argument with a `value_delimiter` is a comma-separated list.
//! - A switch also takes a boolean, as in `--switch=false`.
//! - The top-level `--config` argument, if the binary has one, names the file.

mod command_line;
mod file;
mod sources;
#[cfg(test)]
mod tests;
mod value;

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::Parser;
use clap::error::ErrorKind;

use crate::command_line::CommandLine;
pub use crate::file::read_file;
pub use crate::sources::Sources;
pub use crate::value::{list_items, seconds};

/// The long flag that names the configuration file.
const CONFIG_FLAG: &str = "config";

/// Why the settings could not be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SettingsError {
    /// A usage error, or a request for the help text or version.
    #[error(transparent)]
    Usage(#[from] clap::Error),
    /// The configuration file cannot be read.
    #[error("cannot read configuration file {0}: {1}; check --config and its permissions")]
    Unreadable(PathBuf, #[source] std::io::Error),
    /// The configuration file has a syntax error, an unknown key or an invalid value.
    #[error("configuration file {0}: {1}")]
    File(PathBuf, String),
    /// An environment variable has an invalid value.
    #[error("environment variable {0}: {1}")]
    Variable(String, String),
}

/// Reads the settings of this process. Prints the error and exits with 2 if they are invalid.
#[must_use]
pub fn parse<T: Parser>() -> T {
    parse_from(env::args_os())
}

/// Like [`parse`], with the given command line.
pub fn parse_from<T: Parser>(words: impl IntoIterator<Item: Into<OsString>>) -> T {
    parse_with_sources(words).0
}

/// Like [`parse_from`], for binaries that validate their settings further.
pub fn parse_with_sources<T: Parser>(words: impl IntoIterator<Item: Into<OsString>>) -> (T, Sources) {
    match merge(words, |name| env::var_os(name)) {
        Ok(settings) => settings,
        Err(SettingsError::Usage(error)) => error.exit(),
        Err(error) => {
            eprintln!("{}: {error}", T::command().get_name());
            std::process::exit(2)
        }
    }
}

/// Reads settings from a command line, an environment and the file that either names.
///
/// # Errors
/// [`SettingsError`] names the flag, variable or key at fault.
pub fn try_parse_from<T: Parser>(
    words: impl IntoIterator<Item: Into<OsString>>,
    environment: impl Fn(&OsStr) -> Option<OsString>,
) -> Result<T, SettingsError> {
    merge(words, environment).map(|(settings, _)| settings)
}

fn merge<T: Parser>(
    words: impl IntoIterator<Item: Into<OsString>>,
    environment: impl Fn(&OsStr) -> Option<OsString>,
) -> Result<(T, Sources), SettingsError> {
    let words: Vec<OsString> = words.into_iter().map(Into::into).collect();
    let mut command = T::command();
    command.build();
    let mut line = CommandLine::new(&command, &words);
    // Help comes from the unmodified declaration, which lists the variables, and works even if a setting is invalid.
    if let Err(error) = T::command().try_get_matches_from(line.words())
        && (!error.use_stderr() || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand)
    {
        return Err(error.into());
    }
    line.add_environment(environment)?;
    if let Some(path) = line.value_of(CONFIG_FLAG).map(PathBuf::from) {
        let text = read_file(&path).map_err(|error| SettingsError::Unreadable(path.clone(), error))?;
        line.add_file(&path, &text).map_err(|message| SettingsError::File(path, message))?;
    }
    Ok((line.parse()?, line.sources))
}

/// Reads settings from the text of a configuration file alone.
///
/// # Errors
/// Describes the syntax error, unknown key or invalid value.
pub fn from_toml<T: Parser>(text: &str) -> Result<T, String> {
    let mut command = T::command();
    command.build();
    let mut line = CommandLine::new(&command, &[]);
    line.add_file(Path::new(""), text)?;
    line.parse().map_err(|error| error.to_string())
}
