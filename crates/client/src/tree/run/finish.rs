//! The last steps of applying a plan, after the walk: reopening buckets, setting directory times, and undoing failed
//! replacements.

use super::*;

impl Run<'_> {
    /// Reopens the buckets that were closed during the restore, with the access settings of the restored moment. If any
    /// entry failed or was skipped, the buckets stay closed, because they may contain newer files.
    pub(super) async fn open_buckets(&mut self) {
        let is_whole = self.summary.failed.is_empty() && self.summary.skipped == 0;
        for (place, access) in std::mem::take(&mut self.closed) {
            let open = |access| ConfigureBucket {
                bucket: Some(place.target.clone()),
                access: Some(access),
                object_lock: None,
            };
            let opened = match access.filter(|_| is_whole) {
                Some(access) => self.present.change(Operation::ConfigureBucket(open(access))).await,
                None => Err(Error::FailedPrecondition(
                    "S3 denies everything there until a restore that deletes has ended, or the bucket gets a policy".into(),
                )),
            };
            if let Err(error) = opened {
                self.fail(&place, error);
            }
        }
    }

    /// Puts back each file that was replaced by a directory, if restoring that directory's content failed.
    pub(super) async fn return_displaced(&mut self) {
        for (place, version) in std::mem::take(&mut self.displaced) {
            let inside = format!("{}/", place.path);
            if self
                .summary
                .failed
                .iter()
                .any(|(path, _)| path.starts_with(&inside))
            {
                let target = Some(place.target.clone());
                let recursive = true;
                let copy = Copy {
                    from: target.clone(),
                    at: version.number(),
                    to: target.clone(),
                    restores: true,
                    ..Copy::default()
                };
                let both = vec![
                    Operation::Delete(Delete { target, recursive }),
                    Operation::Copy(copy),
                ];
                if let Err(error) = self.present.change_all(both).await {
                    self.fail(&place, error);
                }
            }
        }
    }

    pub(super) async fn set_times(&mut self) {
        let present = self.present.clone();
        let is_present = self.plan.client.moment() == Moment::PRESENT;
        for times in std::mem::take(&mut self.times).chunks(TIMES) {
            if self.is_stopped {
                return;
            }
            let set = times.iter().map(|(to, directory, mtime_ms)| {
                let present = &present;
                let target = Some(to.target.clone());
                let source = Target {
                    directory: *directory,
                    path: String::new(),
                };
                let mut mtime_ms = *mtime_ms;
                async move {
                    // Use the source's current mtime if possible. A point-in-time read returns only the mtime from the
                    // directory's creation or from an explicit change, and not the time of the last change inside it.
                    if is_present && let Ok(now) = present.stat(source).await {
                        mtime_ms = now.mtime_ms;
                    }
                    let attributes = Some(AttributeChange {
                        mtime_ms: Some(mtime_ms),
                        ..AttributeChange::default()
                    });
                    Operation::SetAttributes(SetAttributes { target, attributes })
                }
            });
            let results = present.change_each(join_all(Vec::from_iter(set)).await).await;
            let results = results.unwrap_or_else(|error| vec![Err(error)]);
            for ((to, ..), result) in times.iter().zip(results) {
                match result {
                    // If another client has deleted the directory meanwhile, there is no modification time to set.
                    Ok(_) | Err(Error::NotFound(_)) => (),
                    Err(error) => self.fail(to, error),
                }
            }
        }
    }
}
