//! The handlers that get and set a bucket's notification rules, which select the events to send and the webhooks that
//! receive them.

use minfs_client::proto::objects::object_keys::NOTIFICATION;
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};

use crate::events::rules::{self, Rule};
use crate::handlers::call::Call;
use crate::handlers::fields::for_xml;
use crate::store::buckets;
use crate::store::error::StoreError;

pub(crate) async fn get_bucket_notification_configuration(
    call: &Call,
    request: S3Request<GetBucketNotificationConfigurationInput>,
) -> S3Result<S3Response<GetBucketNotificationConfigurationOutput>> {
    let configuration = |rule: Rule| {
        let parts = [("prefix", &rule.prefix), ("suffix", &rule.suffix)]
            .into_iter()
            .filter(|(_, text)| !text.is_empty());
        let parts = Vec::from_iter(parts.map(|(name, text)| FilterRule {
            name: Some(FilterRuleName::from_static(name)),
            value: Some(for_xml(text.clone())),
        }));
        QueueConfiguration {
            filter: (!parts.is_empty()).then_some(NotificationConfigurationFilter {
                key: Some(S3KeyFilter {
                    filter_rules: Some(parts),
                }),
            }),
            queue_arn: for_xml(if rule.target.starts_with("arn:") {
                rule.target
            } else {
                format!("arn:minio:sqs::{}:webhook", rule.target)
            }),
            events: rule.events.into_iter().map(|name| for_xml(name).into()).collect(),
            id: Some(for_xml(rule.id)),
        }
    };
    let rules = rules::of(&call.session.bucket_node(&request.input.bucket).await?);
    Ok(S3Response::new(GetBucketNotificationConfigurationOutput {
        queue_configurations: Some(rules.into_iter().map(configuration).collect()),
        ..Default::default()
    }))
}

fn rule_of(sent: QueueConfiguration) -> S3Result<Rule> {
    let mut prefix = None;
    let mut suffix = None;
    for FilterRule { name, value } in sent
        .filter
        .and_then(|it| it.key?.filter_rules)
        .unwrap_or_default()
    {
        match name.map(|name| name.as_str().to_ascii_lowercase()).as_deref() {
            Some("prefix") if prefix.is_none() => prefix = Some(value.unwrap_or_default()),
            Some("suffix") if suffix.is_none() => suffix = Some(value.unwrap_or_default()),
            _ => {
                return Err(s3_error!(
                    InvalidArgument,
                    "a filter has one prefix and one suffix at most"
                ));
            }
        }
    }
    Ok(Rule {
        id: sent.id.unwrap_or_default(),
        target: sent.queue_arn,
        events: sent.events.into_iter().map(String::from).collect(),
        prefix: prefix.unwrap_or_default(),
        suffix: suffix.unwrap_or_default(),
        ..Rule::default()
    })
}

pub(crate) async fn put_bucket_notification_configuration(
    call: &Call,
    request: S3Request<PutBucketNotificationConfigurationInput>,
) -> S3Result<S3Response<PutBucketNotificationConfigurationOutput>> {
    let session = &call.session;
    let bucket = &request.input.bucket;
    let node = session.bucket_node(bucket).await?;
    let sent = request
        .input
        .notification_configuration
        .queue_configurations
        .unwrap_or_default();
    let sent = sent.into_iter().map(rule_of).collect::<S3Result<Vec<_>>>()?;
    // An unknown webhook and a forbidden one get the same error, so that the response does not reveal the webhooks of
    // other buckets.
    if let Some(rule) = sent
        .iter()
        .find(|rule| !call.webhooks.allow(rule.target_name(), bucket))
    {
        return Err(s3_error!(
            InvalidArgument,
            "the operator has no webhook {:.200} for this bucket (--webhooks); its ARN is arn:minio:sqs::NAME:webhook",
            rule.target
        ));
    }
    let client = session.client();
    let path = session.bucket_path(bucket);
    if !sent.is_empty() && client.stat_link(&path).await.map_err(StoreError::from)?.inode != node.inode {
        return Err(s3_error!(
            InvalidRequest,
            "a bucket that is a symbolic link sends no events"
        ));
    }
    let now = client
        .last_change(&path)
        .await
        .map_err(StoreError::from)?
        .number();
    let new = rules::completed(sent, &rules::of(&node), now).map_err(StoreError::InvalidArgument)?;
    buckets::set_bucket(
        session,
        bucket,
        NOTIFICATION,
        Some(&new).filter(|rules| !rules.is_empty()),
    )
    .await?;
    Ok(S3Response::new(PutBucketNotificationConfigurationOutput {}))
}
