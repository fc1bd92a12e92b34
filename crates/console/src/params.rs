//! Parses the parameters in a query or a form, including the values that users type.

use std::time::Duration;

use chrono::Local;
use minfs_client::proto::objects::object_keys::VERSION_MOMENTS;
use minfs_client::proto::path::CleanPath;
use minfs_client::{Client, Moment};
use minfs_daemon::settings::{times, values};
use percent_encoding::percent_decode_str;

use crate::failure::{Failure, Result};
use crate::place::{FORMER, PageLocation};

/// The minimum number of decimal digits of a stamp (the time-based number of a change) in this century. No other way to
/// write a time has this many digits, so the length identifies a stamp.
const STAMP_DIGITS: usize = 17;

#[derive(Debug, Default)]
pub(crate) struct Params(Vec<(String, String)>);

impl Params {
    pub(crate) fn add(&mut self, encoded: &[u8]) {
        self.0.extend(form_urlencoded::parse(encoded).into_owned());
    }

    /// Returns the value of a parameter, or an empty string if it is missing.
    pub(crate) fn get(&self, name: &str) -> &str {
        let found = self.0.iter().find(|(key, _)| key == name);
        found.map_or("", |(_, value)| value)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        !self.get(name).is_empty()
    }

    /// Returns the trimmed value of a required field. `what` names the field in the error message.
    pub(crate) fn typed(&self, name: &str, what: &str) -> Result<&str> {
        match self.get(name).trim() {
            "" => Err(Failure::invalid(format!("{what} is missing"))),
            typed => Ok(typed),
        }
    }

    pub(crate) fn number(&self, name: &str) -> Result<u64> {
        let text = self.get(name);
        text.parse()
            .map_err(|_| Failure::invalid(format!("{name} must be a number, not '{text}'")))
    }

    pub(crate) fn duration(&self, name: &str) -> Result<Duration> {
        values::parse_duration(self.typed(name, "the duration")?).map_err(Failure::invalid)
    }

    /// Parses a path that the user has typed. The prefixes `s3://` and `minfs:` are accepted, and the leading slash is
    /// optional.
    pub(crate) fn typed_path(&self, name: &str) -> Result<CleanPath> {
        let typed = self.typed(name, "the path")?;
        let path = ["s3://", "minfs:"]
            .iter()
            .find_map(|prefix| typed.strip_prefix(prefix));
        Ok(CleanPath::parse(&format!("/{}", path.unwrap_or(typed)))?)
    }

    /// Returns the names that the user has selected in a folder. The names are percent-encoded twice, because browsers
    /// alter line breaks in form values.
    pub(crate) fn items(&self) -> Result<Vec<String>> {
        let items = self.0.iter().filter(|(key, _)| key == "item");
        let items = items.map(|(_, item)| one_name(&percent_decode_str(item).decode_utf8_lossy()));
        match items.collect::<Result<Vec<_>>>()? {
            items if items.is_empty() => Err(Failure::invalid("nothing is selected")),
            items => Ok(items),
        }
    }

    pub(crate) fn path(&self) -> Result<CleanPath> {
        Ok(CleanPath::parse(&format!(
            "/{}",
            self.get("path").trim_start_matches('/')
        ))?)
    }

    /// Parses a moment: a stamp, the name of a snapshot, or a time in any form that `--at` accepts.
    pub(crate) async fn moment(&self, name: &str, client: &Client) -> Result<Moment> {
        let typed = self.get(name).trim();
        if typed.is_empty() {
            return Ok(Moment::PRESENT);
        }
        if let Some(stamp) = typed
            .parse::<u64>()
            .ok()
            .filter(|stamp| (1..VERSION_MOMENTS.end).contains(stamp) && typed.len() >= STAMP_DIGITS)
        {
            return Ok(Moment::of_change(stamp));
        }
        if !times::is_never_a_name(typed) {
            let snapshots = client.snapshots().await?.snapshots;
            if let Some(snapshot) = snapshots.iter().find(|snapshot| snapshot.name == typed) {
                return Ok(Moment::of_change(snapshot.at));
            }
        }
        match times::parse_time(typed, Local::now()).map_err(Failure::invalid)? {
            Some(time) => Ok(client.moment_at(time.timestamp_millis()).await?),
            None => Err(Failure::invalid(format!(
                "'{typed}' is neither a time nor a snapshot. Write a time as 2026-12-24 18:00 UTC"
            ))),
        }
    }

    pub(crate) async fn place(&self, client: &Client) -> Result<PageLocation> {
        let path = self.path()?;
        let at = self.moment("at", client).await?;
        Ok(PageLocation::new(path, at))
    }

    /// Returns the path at the moment in the parameter `name`, which may also select a version of the file from before it
    /// came to that path.
    pub(crate) async fn version(&self, name: &str, client: &Client) -> Result<PageLocation> {
        let path = self.path()?;
        match self
            .get(name)
            .strip_suffix(FORMER)
            .and_then(|stamp| stamp.parse().ok())
        {
            Some(stamp) => {
                PageLocation::new(path, Moment::of_change(stamp))
                    .before_rename(client)
                    .await
            }
            None => Ok(PageLocation::new(path, self.moment(name, client).await?)),
        }
    }

    pub(crate) async fn past_place(&self, client: &Client) -> Result<PageLocation> {
        let place = Some(self.version("at", client).await?).filter(PageLocation::is_past);
        place.ok_or_else(|| Failure::invalid("a restore needs a time in the past"))
    }

    pub(crate) fn present_place(&self) -> Result<PageLocation> {
        let path = self.path()?;
        let at = Moment::PRESENT;
        Ok(PageLocation::new(path, at))
    }
}

/// Checks that `name` is a single path component, which cannot lead out of its folder.
pub(crate) fn one_name(name: &str) -> Result<String> {
    if ["", ".", ".."].contains(&name) || name.contains('/') {
        return Err(Failure::invalid(format!(
            "'{name}' is not a name: a name has no slash, and is not . or .."
        )));
    }
    CleanPath::parse(&format!("/{name}"))?;
    Ok(name.to_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn params(query: &str) -> Params {
        let mut params = Params::default();
        params.add(query.as_bytes());
        params
    }

    #[test]
    fn an_item_never_names_its_folder_or_another_one() {
        for item in ["", ".", "..", "a/b", "%252E%252E", "a%252Fb", "%2500"] {
            assert!(
                params(&format!("item=fine&item={item}")).items().is_err(),
                "{item}"
            );
        }
        assert_eq!(params("item=a%250Ab&item=%2525").items().unwrap(), ["a\nb", "%"]);
    }

    #[test]
    fn a_path_is_typed_in_many_ways() {
        for typed in ["/a/b", "a/b/", "+/a//b+", "s3://a/b", "minfs:/a/b", "/a/c/../b"] {
            assert_eq!(
                params(&format!("to={typed}")).typed_path("to").unwrap().as_str(),
                "/a/b",
                "{typed}"
            );
        }
    }
}
