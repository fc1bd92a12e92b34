//! Table-driven tests of the ways in which people write sizes, durations, times and addresses.

use std::fmt::Debug;
use std::time::Duration;

use chrono::{DateTime, Local, NaiveDateTime, TimeZone};

use crate::settings::addresses::{parse_listen, parse_server, parse_servers};
use crate::settings::times::{in_message, is_never_a_name, parse_time};
use crate::settings::values::{GIB, KIB, MIB, any_duration, exact_bytes, parse_bytes, parse_rate};

/// Asserts that each input parses to the expected value. A row contains inputs separated by `|`, and their value.
fn assert_meant<T: Debug + PartialEq>(parse: impl Fn(&str) -> Result<T, String>, rows: &[(&str, T)]) {
    for (forms, meant) in rows {
        for form in forms.split('|') {
            assert_eq!(parse(form).as_ref(), Ok(meant), "`{form}`");
        }
    }
}

/// Asserts that each input is refused. A row contains inputs separated by `|`, and text that the error must contain.
fn assert_refused<T: Debug>(parse: impl Fn(&str) -> Result<T, String>, rows: &[(&str, &str)]) {
    for (forms, cause) in rows {
        for form in forms.split('|') {
            let said = parse(form).expect_err(form);
            assert!(said.contains(cause), "`{form}`: {said}");
        }
    }
}

#[test]
fn sizes() {
    let rows = [
        (
            "10G|10g|10GiB|10gib|10GIB|10Gi|10 G|10 GiB| 10G |10240M|10737418240",
            10 * GIB,
        ),
        ("10GB|10 GB|10gb|10gB|10000MB|0.01TB", 10_000_000_000),
        ("1.5G|1.50GiB|1536m", 1536 * MIB),
        (".5k|0.5K|512|512B|0512", 512),
        ("4K|4k|4KiB|4.K", 4 * KIB),
        ("4kB|4KB", 4000),
        ("1.1K", 1126),
        ("2T", 2 << 40),
        ("3P", 3 << 50),
        ("15E", 15 << 60),
        ("0|0G", 0),
    ];
    assert_meant(parse_bytes, &rows);
    assert_meant(parse_rate, &[("20M|20M/s|20 MiB/s", 20 * MIB)]);
    let refused = [
        ("10Gb|100 Mb", "may mean bits"),
        (
            "1,5G|1,000|1,000 MB|10Mbit|100Mbps|1.5B|1Z|512 bytes",
            "must be a number of bytes",
        ),
        (
            "16E|18446744073709551616|1234567890123456789012345678901234567890",
            "too large",
        ),
        (
            "| |G|.G|-5|+5|5X|1.5|1.000|1.2.3G|1 0G|10GG|10G5|1e3|10ü|10Gü|10M/s",
            "must be a number of bytes",
        ),
    ];
    assert_refused(parse_bytes, &refused);
    for bytes in [0, 1, 1024, 1536, 5 * GIB, u64::MAX] {
        assert_eq!(parse_bytes(&exact_bytes(bytes)), Ok(bytes));
    }
}

#[test]
fn durations() {
    let rows = [
        (
            "7d|7D|7 days|7Days|1w|1W|1 Week|168H",
            Duration::from_hours(7 * 24),
        ),
        (
            "90m|1h30m|1h 30m|1H30MIN|1.5h|5400S| 90 minutes ",
            Duration::from_mins(90),
        ),
        ("500ms|500MS|0.5s", Duration::from_millis(500)),
        ("1month|1 Month", Duration::from_secs(2_630_016)),
    ];
    assert_meant(any_duration, &rows);
    assert_refused(
        any_duration,
        &[
            ("|soon|10|-1s|1,5h|1x", "must be a duration"),
            ("1M|1h30M", "`m` for minutes"),
        ],
    );
}

fn local(text: &str) -> DateTime<Local> {
    let naive = NaiveDateTime::parse_from_str(text, "%F %T%.f").unwrap();
    Local.from_local_datetime(&naive).unwrap()
}

#[test]
fn times() {
    let now = local("2026-12-26 15:00:00");
    let at = |text| Some(local(text));
    let utc = |text: &str| text.parse().ok();
    let rows = [
        ("now|NOW|today|0s", Some(now)),
        (
            "yesterday|Yesterday|1d|1D|1 day ago|24h ago",
            at("2026-12-25 15:00:00"),
        ),
        ("7D|7d|1w|1W ago|last week|7 Days ago", at("2026-12-19 15:00:00")),
        ("1h 30m ago|90m|1.5h|90 minutes ago", at("2026-12-26 13:30:00")),
        (
            "1 hour ago|14:00|2pm|2 PM|today 14:00|today 2:00pm|14:00:00",
            at("2026-12-26 14:00:00"),
        ),
        ("yesterday 12:00|yesterday 12pm", at("2026-12-25 12:00:00")),
        (
            "2026-12-24|2026/12/24|24.12.2026|24 Dec 2026|Dec 24, 2026|December 24, 2026|2026-12-24 12am",
            at("2026-12-24 00:00:00"),
        ),
        (
            "2026-12-24T18:00|2026-12-24 18:00|2026-12-24t18:00:00|2026-12-24  18:00:00.000|20261224T180000|\
             2026-12-24 6pm|24.12.2026 18:00|Dec 24, 2026 6:00 PM|Thu Dec 24 18:00:00 2026",
            at("2026-12-24 18:00:00"),
        ),
        (
            "2026-12-24T18:00Z|2026-12-24T18:00:00Z|2026-12-24 18:00z|2026-12-24 18:00 UTC|2026-12-24 18:00:00 utc|\
             2026-12-24T18:00UTC|2026-12-24 19:00 +0100|2026-12-24 19:00:00 +01:00|2026-12-24T19:00+01|2026-12-24T19:00+0100|\
             2026-12-24 12:30 -0530|2026-12-24T13:00-05:00|20261224T180000Z|Thu, 24 Dec 2026 18:00:00 GMT|\
             Thu, 24 Dec 2026 19:00:00 +0100|Thu Dec 24 19:00:00 2026 +0100|@1798135200|1798135200|1798135200000",
            utc("2026-12-24T18:00:00Z"),
        ),
        (
            "Fri Dec 4 19:00:00 2026 +0100|Fri, 04 Dec 2026 18:00:00 GMT",
            utc("2026-12-04T18:00:00Z"),
        ),
        (
            "2026-12-24T18:00:00.123Z|2026-12-24T19:00:00.123+01:00|@1798135200.123|\
             2026-12-24 19:00:00.123000000 +0100|20261224T180000.123Z",
            utc("2026-12-24T18:00:00.123Z"),
        ),
        (
            "|before-update|10|v1|utc|monday 12:30|25:00|2026-13-01|2026-02-30|24.12.26|12:00 13:00|2026-12-24 18:00 +25|\
             2026-12-24 18:00 UTC +0100|2026-12-24-final|2026-12-24-01|tomorrow|ago|last 2d|ü|1tü|+üü",
            None,
        ),
        // These are ambiguous, or contradict themselves.
        (
            "01/02/2026|12/24/2026|24/12/2026 18:00|01-02-2026|01/02/03|2026124T180000Z|2026-12-24 18:00 CST|\
             Thu, 24 Dec 2026 18:00:00 CST|Thu Dec 24 18:00:00 CET 2026|2026-12-24 19:00 UTC+1|Fri, 24 Dec 2026 18:00:00 GMT",
            None,
        ),
    ];
    assert_meant(|typed| parse_time(typed, now), &rows);
    let refused = [("30M|30M ago|1h30M", "`m` for minutes")];
    assert_refused(|typed| parse_time(typed, now), &refused);
    let in_utc = "2026-12-26T23:30:00Z".parse().unwrap();
    assert_eq!(
        parse_time("yesterday 18:00 +0100", in_utc),
        Ok(utc("2026-12-26T17:00:00Z"))
    );
    assert_eq!(parse_time(&in_message(now.into()), now), Ok(Some(now)));
}

#[test]
fn dates_and_words_may_be_names_of_snapshots() {
    for name in [
        "2026-12-24",
        "yesterday",
        "now",
        "7D",
        "20261224T180000Z",
        "1798135200",
        "12:30-run",
        "2026-12-24T18:00:00+0100",
    ] {
        assert!(!is_never_a_name(name), "{name}");
    }
    for time in [
        "10m",
        "30M",
        "7d ago",
        "12:30",
        "yesterday 12:30",
        "2026-12-24T18:00",
        "2026-12-24T18:00Z",
    ] {
        assert!(is_never_a_name(time), "{time}");
    }
}

#[test]
fn addresses() {
    let rows = [
        (
            "localhost|localhost:9090|:9090|9090|http://localhost|http://localhost:9090/| localhost ",
            "localhost:9090",
        ),
        ("m1:1|http://m1:1|HTTPS://m1:1/|grpc://m1:1|m1:1/", "m1:1"),
        ("10.0.0.7|10.0.0.7:9090", "10.0.0.7:9090"),
        ("::1|[::1]|[::1]:9090|http://[::1]:9090/", "[::1]:9090"),
    ];
    assert_meant(
        |text| parse_server(text, 9090),
        &rows.map(|(forms, meant)| (forms, meant.to_owned())),
    );
    let refused = [
        ("fd00::7:9090|::1:80", "in brackets"),
        ("http://m1:9090/bucket", "no path"),
        ("s3://m1|ftp://m1:1", "http://"),
        ("m1:|m1:x|m1:65536|70000|m1:+1|m1:-1", "a port is a number"),
        ("m1:0|0", "above 0"),
        ("|a b:1|a@m1:1|[m1]:1|[::1|http://", "not an address"),
    ];
    assert_refused(|text| parse_server(text, 9090), &refused);
    let list = vec!["a:9090".to_owned(), "b:1".to_owned()];
    assert_meant(
        |text| parse_servers(text, 9090),
        &[("a,b:1|a:9090, b:1,|a b:1 a:9090", list)],
    );
    assert_refused(|text| parse_servers(text, 9090), &[("|,|a,b:", "not an address")]);
    let rows = [
        ("9000|127.0.0.1", "127.0.0.1:9000"),
        (":9000|::|[::]:9000", "[::]:9000"),
        ("localhost|http://localhost:9000/", "localhost:9000"),
        ("0.0.0.0:0", "0.0.0.0:0"),
    ];
    assert_meant(
        |text| parse_listen(text, 9000),
        &rows.map(|(forms, meant)| (forms, meant.to_owned())),
    );
}
