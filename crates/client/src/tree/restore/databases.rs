//! Refuses to restore an SQLite database alone, unless its log and its journal fit the restored version.

use super::Prepared;
use crate::tree::listing::has_same_bytes;
use crate::tree::sqlite::{JOURNAL, LOG, is_half_written, pending};
use crate::{Error, Kind, Result};

impl Prepared {
    pub(super) async fn check_database(&self) -> Result<()> {
        if self.then.kind() != Kind::File {
            return Ok(());
        }
        let past = self.client.at(self.at).on_stand_in(|_, _| ());
        let from = self.from.path.as_str();
        let to = self.restore.destination();
        for ending in [LOG, JOURNAL] {
            let then = pending(&past, &format!("{from}{ending}")).await;
            let now = pending(&self.client, &format!("{to}{ending}")).await;
            let what = match (then, now) {
                (None, None) => continue,
                (Some(then), Some(now)) if has_same_bytes(&then, &now) => continue,
                (_, Some(_)) => format!("would be mixed with the changes in {to}{ending}"),
                // A later journal tells nothing about this moment, and one that changes nothing is not needed.
                (Some(then), None)
                    if ending == JOURNAL
                        && (self.at.stand_in(&then).is_some()
                            || is_half_written(&past, from).await.is_ok_and(|is_half| !is_half)) =>
                {
                    continue;
                }
                (Some(_), None) => format!("is not complete without {from}{ending}"),
            };
            return Err(Error::FailedPrecondition(format!(
                "{to} is a database whose earlier version {what}: close the database, and restore its folder to a moment that `minfs log` lists"
            )));
        }
        Ok(())
    }
}
