//! Timestamps as go-yaml v3 recognizes them, and as Go formats them.
//!
//! Docker reads Compose files with that library, so an unquoted date must become the same text
//! here.

/// Parses a timestamp and formats it as Go does: `2024-1-2` is `2024-01-02 00:00:00 +0000 UTC`.
pub(super) fn timestamp(text: &str) -> Option<String> {
    let (date, time) = text.split_once(['T', 't', ' ']).unwrap_or((text, "0:0:0"));
    let time = time.trim_start();
    let (time, zone) = time.split_at(time.find(['Z', '+', '-']).unwrap_or(time.len()));

    // A time after a `T` requires a zone, and a time after a space must not have one.
    let requires_zone = text.contains(['T', 't']);
    let has_zone = !zone.is_empty();
    if has_zone != requires_zone {
        return None;
    }

    let date = parse_date(date)?;
    let time = parse_time(time)?;
    let zone = format_zone(zone)?;
    Some(format!("{date} {time} {zone}"))
}

/// Parses a date such as `2024-01-02` or `2024-1-2`.
fn parse_date(text: &str) -> Option<jiff::civil::Date> {
    let [year, month, day] = *text.split('-').collect::<Vec<_>>() else {
        return None;
    };
    if year.len() != 4 || !is_digits(year) {
        return None;
    }

    jiff::civil::Date::new(year.parse().ok()?, two_digits(month)?, two_digits(day)?).ok()
}

/// Parses a time such as `3:4:5` or `03:04:05.60`.
fn parse_time(text: &str) -> Option<jiff::civil::Time> {
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, "0"));
    let [hour, minute, second] = *whole.split(':').collect::<Vec<_>>() else {
        return None;
    };
    if !is_digits(fraction) {
        return None;
    }

    // Pad or cut the fraction to nine digits.
    let nanos = format!("{fraction:0<9.9}").parse().ok()?;
    jiff::civil::Time::new(
        two_digits(hour)?,
        two_digits(minute)?,
        two_digits(second)?,
        nanos,
    )
    .ok()
}

/// Formats a zone as Go does, as an offset and a name: `+02:00` is `+0200 +0200`.
fn format_zone(zone: &str) -> Option<String> {
    if matches!(zone, "" | "Z" | "+00:00" | "-00:00") {
        return Some("+0000 UTC".to_owned());
    }

    let unsigned = zone.strip_prefix(['+', '-'])?;
    if unsigned.len() != "HH:MM".len() {
        return None;
    }

    let sign = &zone[..1];
    let (hours, minutes) = unsigned.split_once(':')?;
    let offset = format!("{sign}{:02}{:02}", two_digits(hours)?, two_digits(minutes)?);
    Some(format!("{offset} {offset}"))
}

/// Parses a number of one or two digits.
fn two_digits(text: &str) -> Option<i8> {
    if text.len() > 2 || !is_digits(text) {
        return None;
    }
    text.parse().ok()
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
