//! Restores a file or a folder to an earlier moment, after showing a preview.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use askama::Template;
use minfs_client::Error;
use minfs_client::tree::{Action, Mode, Pair, Restore, Step, Summary, is_folder};
use minfs_s3::exposure::Exposure;

use super::edit::has_history;
use super::folder::icon_of;
use super::notice;
use crate::failure::{Failure, Result};
use crate::place::PageLocation;
use crate::response::Response;
use crate::text::{Icon, count, shown};
use crate::visit::Visit;

/// The maximum number of changes that a preview lists. `COUNTING` is the time limit for counting the remaining changes.
const LISTED: usize = 200;
const COUNTING: Duration = Duration::from_secs(10);

struct Line {
    action: Action,
    icon: Icon,
    path: String,
}

#[derive(Template)]
#[template(path = "restore.html")]
struct Preview<'a> {
    place: &'a PageLocation,
    token: &'a str,
    keeps: bool,
    has_history: bool,
    lines: Vec<Line>,
    unlisted: u64,
    /// A hash of everything that the restore would delete. See [`digest_of_delete`].
    deletes: u64,
    summary: Summary,
    exposure: Exposure,
    /// The reason why the restore would fail, if any.
    problem: Option<Failure>,
}

impl Preview<'_> {
    fn items(number: u64) -> String {
        count(number, "item")
    }

    fn shown(path: &str) -> String {
        shown(path).into_owned()
    }
}

/// Computes what a restore would do, without changing anything. Also returns the paths that it would make public.
pub(super) async fn foresee(
    visit: &Visit,
    place: &PageLocation,
    mode: Mode,
    mut observe: impl FnMut(&Step),
) -> Result<(Summary, Exposure)> {
    let mut plan = place.restore(visit.client(), mode);
    let mut exposure = Exposure::default();
    plan.time_limit = Some(COUNTING);
    let summary = plan.preview(|step| {
        exposure.add(&visit.request.console.settings.s3_root, step);
        observe(step);
    });
    Ok((summary.await?, exposure))
}

/// Refuses what `minfs restore` refuses: a database without its log or its journal.
async fn check_database(visit: &Visit, place: &PageLocation) -> Result<()> {
    let mut restore = Restore::new(place.path.as_str());
    restore.at = Some(place.at);
    restore.in_place = true;
    match restore.prepare(visit.client()).await {
        Err(refusal @ Error::FailedPrecondition(_)) => Err(refusal.into()),
        // The restore's own plan reports all other errors.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns a hash of what `step` deletes, or 0 if it deletes nothing. The XOR over all steps shows whether the restore
/// still deletes the same entries as its preview.
fn digest_of_delete(step: &Step) -> u64 {
    match (step.effect(), &step.pair) {
        (Action::Replace, Pair::Both(then, now)) if is_folder(then) == is_folder(now) => 0,
        (Action::Replace | Action::Delete, Pair::Both(_, now) | Pair::Now(now)) => {
            BuildHasherDefault::<DefaultHasher>::new().hash_one((&step.to.path, now.files))
        }
        _ => 0,
    }
}

/// The restore mode that a preview uses. In the form, the user can then choose to keep files that were added since, and
/// to accept a later version where the exact one was thinned out of the history.
const PREVIEWED: Mode = Mode::Restore {
    deletes: true,
    stand_ins: false,
};

pub(crate) async fn preview(visit: &Visit) -> Result<Response> {
    let client = visit.client();
    let place = visit.params().past_place(visit.client()).await?;
    check_database(visit, &place).await?;
    let mut lines = Vec::new();
    let mut unlisted = 0;
    let mut deletes = 0;
    let foreseen = foresee(visit, &place, PREVIEWED, |step| {
        deletes ^= digest_of_delete(step);
        let action = step.effect();
        let icon = icon_of(step.pair.node());
        let path = match step.to.path.strip_prefix(place.path.as_str()) {
            Some("") => place.title(),
            below => shown(below.map_or(&step.to.path, |below| below.trim_start_matches('/'))).into_owned(),
        };
        match (action, lines.len()) {
            (Action::Keep, _) => {}
            (_, LISTED) => unlisted += 1,
            _ => lines.push((step.to.path.clone(), Line { action, icon, path })),
        }
    });
    let (summary, exposure) = foreseen.await?;
    lines.sort_by(|(one, _), (other, _)| one.split('/').cmp(other.split('/')));
    let page = Preview {
        place: &place,
        token: visit.token(),
        keeps: visit.params().has("keep"),
        has_history: has_history(client).await?,
        lines: lines.into_iter().map(|(_, line)| line).collect(),
        unlisted,
        deletes,
        problem: summary.failed.first().map(|(_, error)| error.clone().into()),
        summary,
        exposure,
    };
    visit.page("files", &format!("Restore {}", place.title()), &page)
}

pub(crate) async fn restore(visit: &Visit) -> Result<Response> {
    let client = visit.client();
    let place = visit.params().past_place(visit.client()).await?;
    check_database(visit, &place).await?;
    let before = match place.present().find(client).await? {
        Some(_) if has_history(client).await? => Some(client.present_moment(place.path.as_str()).await?),
        Some(_) | None => None,
    };
    let deletes = !visit.params().has("keep");
    let stand_ins = visit.params().has("stand-ins");
    if let (Ok(deleted), Ok(exposed)) = (visit.params().number("deleted"), visit.params().number("exposed")) {
        let mut digest = 0;
        let (summary, exposure) =
            foresee(visit, &place, PREVIEWED, |step| digest ^= digest_of_delete(step)).await?;
        if !summary.is_cut && (deletes && digest != deleted || exposure.digest != exposed) {
            let what = "the restore would delete or open something else than its preview has shown";
            return Err(Failure::new(
                http::StatusCode::CONFLICT,
                what,
                "Nothing was changed. Open the preview again.",
            ));
        }
    }
    let summary = place
        .restore(client, Mode::Restore { deletes, stand_ins })
        .apply(|_| ())
        .await?;
    if let Some((path, error)) = summary.failed.into_iter().next() {
        let failure = Failure::from(error);
        let what = format!(
            "the restore is done only in part, and has failed at {path}: {}",
            failure.what
        );
        return Err(Failure { what, ..failure });
    }
    let done = if summary.skipped > 0 {
        "partly-restored"
    } else {
        "restored"
    };
    Ok(notice::after(&place, done, &[], before))
}
