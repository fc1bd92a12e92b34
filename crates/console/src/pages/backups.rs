//! The page that lists the backups in the backup location, which the setting `backup.to` names.

use askama::Template;
use minfs_client::proto::admin::{Backup, ListBackupsResponse};

use crate::failure::Result;
use crate::response::Response;
use crate::text::{Icon, Time, count, number, size};
use crate::visit::Visit;

#[derive(Template)]
#[template(path = "backups.html")]
struct Backups {
    /// The backup location. It is empty if no backups are scheduled.
    place: String,
    problem: String,
    /// The backups, newest first. The three strings are the number of files, their total size, and the bytes that the
    /// backup has added.
    backups: Vec<(Backup, Time, [String; 3])>,
}

impl Backups {
    fn lacks(backup: &Backup) -> String {
        format!("lacks {}", count(backup.unreadable_files, "file"))
    }
}

pub(crate) async fn backups(visit: &Visit) -> Result<Response> {
    let ListBackupsResponse {
        place,
        problem,
        backups,
    } = visit.client().backups().await?;
    let rows = backups.into_iter().rev().map(|backup| {
        let time = Time(backup.time_ms);
        let figures = [
            number(backup.files),
            size(backup.file_bytes),
            size(backup.added_bytes),
        ];
        (backup, time, figures)
    });
    let backups = rows.collect();
    visit.page(
        "users",
        "Backups",
        &Backups {
            place,
            problem,
            backups,
        },
    )
}
