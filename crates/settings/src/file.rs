//! The TOML configuration file.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use clap::{Arg, Command};
use toml::{Table, Value};

use crate::{CONFIG_FLAG, value};

/// A device or log file named by mistake must not exhaust memory.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reads a text file that a setting names.
///
/// # Errors
/// The file is unreadable, longer than 1 MiB or not UTF-8.
pub fn read_file(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(io::Error::new(ErrorKind::FileTooLarge, format!("it is longer than {MAX_FILE_BYTES} bytes")));
    }
    String::from_utf8(bytes).map_err(|_| io::Error::new(ErrorKind::InvalidData, "it must be saved as UTF-8"))
}

/// The options that a file sets, each with its values.
pub(crate) fn entries<'a>(command: &'a Command, text: &str) -> Result<Vec<(&'a Arg, Vec<OsString>)>, String> {
    let table: Table = toml::from_str(text).map_err(|error| error.to_string().trim_end().to_owned())?;
    let entry = |(key, given): (&String, &Value)| {
        let mut settings = command.get_arguments().filter(|arg| arg.get_env().is_some());
        let arg = settings
            .find(|arg| value::long(arg) == key && key != CONFIG_FLAG)
            .ok_or_else(|| format!("unknown key {key:?}; keys are spelled like the flags in --help, without `--`"))?;
        let items = match given {
            Value::Array(items) if arg.get_value_delimiter().is_some() => {
                items.iter().map(|item| scalar(key, item)).collect::<Result<_, _>>()?
            }
            single => value::split(arg, &scalar(key, single)?),
        };
        Ok((arg, items))
    };
    table.iter().map(entry).collect()
}

fn scalar(key: &str, given: &Value) -> Result<OsString, String> {
    match given {
        Value::String(text) => Ok(value::trim(text).into()),
        Value::Integer(number) => Ok(number.to_string().into()),
        Value::Boolean(switch) => Ok(switch.to_string().into()),
        // Converting it would turn the AS number 1.10 into 1.1.
        Value::Float(_) => {
            Err(format!("{key}: expected a string, integer or boolean, found float; put the value in quotes"))
        }
        other => Err(format!("{key}: expected a string, integer or boolean, found {}", other.type_str())),
    }
}
