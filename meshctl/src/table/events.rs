//! `meshctl node events`: one line per event, with fixed column widths so that a stream stays aligned.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use meshwork_api::event::Event;

use super::Width;
use crate::style;
use crate::units::{age, sanitize};

/// The header line.
pub(crate) fn header(width: Width) -> String {
    style::heading(&line(width, ["SEQUENCE", "TIME", "UPTIME", "KIND", "SUBJECT", "REASON"])) + "\n"
}

/// One event, with its clock time in `zone`.
pub(crate) fn event(event: &Event, width: Width, zone: TimeZone) -> String {
    let format = if width == Width::Wide { "%FT%T%.3f%:z" } else { "%F %T" };
    let time = SignedDuration::try_from_secs_f64(event.unix_s).and_then(Timestamp::from_duration);
    let time = time.map_or("?".to_owned(), |time| time.to_zoned(zone).strftime(format).to_string());
    let (sequence, uptime) = (event.sequence.to_string(), age(event.uptime_s));
    line(width, [&sequence, &time, &uptime, &kind(event), &event.subject, &event.reason]) + "\n"
}

fn line(width: Width, [sequence, time, uptime, kind, subject, reason]: [&str; 6]) -> String {
    let when = match width {
        Width::Normal => format!("{time:<19}"),
        Width::Wide => format!("{sequence:<8}  {time:<29}  {uptime:<7}"),
    };
    sanitize(format!("{when}  {kind:<17}  {subject:<24}  {reason}").trim_end())
}

/// The kind in its JSON spelling.
fn kind(event: &Event) -> String {
    let value = serde_json::to_value(&event.happening).unwrap_or_default();
    value.get("kind").and_then(|kind| kind.as_str()).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::samples;

    fn table(width: Width) -> String {
        let lines: String = samples::events().iter().map(|sample| event(sample, width, TimeZone::UTC)).collect();
        header(width) + &lines
    }

    #[test]
    fn events_show_clock_times() {
        insta::assert_snapshot!(table(Width::Normal));
    }

    #[test]
    fn wide_events_show_sequence_and_uptime() {
        insta::assert_snapshot!(table(Width::Wide));
    }
}
