//! `meshctl node events`: lists or follows the daemon's events.

use std::ops::ControlFlow;

use jiff::tz::TimeZone;
use meshwork_api::client::Client;
use meshwork_api::event::{Event, EventKind, Events};

use crate::cli::{Format, Global};
use crate::output::{stream_item, text_to_stdout, to_stdout};
use crate::table::{self, Width};

/// Prints the event history.
pub(crate) fn list(client: &Client, format: Format) -> anyhow::Result<()> {
    let Events { events, .. } = client.get("/v1/events")?;
    let lines: Result<Vec<String>, _> = events.iter().map(|event| line(format, event)).collect();
    text_to_stdout(&(header(format) + &lines?.concat()))
}

/// Prints the history, then new events until either side closes or --timeout expires. Returns false if events were missed.
pub(crate) fn watch(client: &Client, global: &Global) -> anyhow::Result<bool> {
    let (format, deadline) = (global.output, global.stream_deadline());
    let mut complete = true;
    if to_stdout(&header(format))?.is_break() {
        return Ok(complete);
    }
    client.watch_until("/v1/events?watch", deadline, |event: Event| -> anyhow::Result<ControlFlow<()>> {
        complete &= !matches!(event.happening, EventKind::Missed { .. });
        to_stdout(&line(format, &event)?)
    })?;
    Ok(complete)
}

fn header(format: Format) -> String {
    match format {
        Format::Table => table::events::header(Width::Normal),
        Format::Wide => table::events::header(Width::Wide),
        Format::Json | Format::Yaml => String::new(),
    }
}

fn line(format: Format, event: &Event) -> anyhow::Result<String> {
    stream_item(format, event, |event, width| table::events::event(event, width, TimeZone::system()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::samples;

    #[test]
    fn structured_output_has_one_object_per_event() {
        let [first, ..] = &samples::events()[..] else { panic!("a sample") };
        let json = line(Format::Json, first).unwrap();
        assert_eq!(json.lines().count(), 1);
        assert_eq!(&serde_json::from_str::<Event>(&json).unwrap(), first);
        assert!(line(Format::Yaml, first).unwrap().starts_with("---\n"));
    }
}
