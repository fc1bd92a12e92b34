//! The fuzz targets of this crate. `minfs::fuzzing` explains them.

use futures::executor::block_on;
use futures::{TryStreamExt, stream};
use minfs_client::proto::objects::object_keys::{ATTRIBUTES, PART_SIZES};
use minfs_client::{Kind, Node};
use s3s::dto::BucketLifecycleConfiguration;
use s3s::xml::{Deserialize, Deserializer};

use crate::handlers::buckets::configuration::translated;
use crate::handlers::objects::properties::{headers_of, metadata_in};
use crate::http::form::Form;
use crate::http::operations::LIFECYCLE_ELEMENTS;
use crate::http::xml::plain_xml;
use crate::policy::access::{Access, AccessDocument, Verdict};
use crate::policy::actions::Action;
use crate::policy::conditions::Fact;
use crate::policy::document::{Policy, Question, Statement};
use crate::store::attributes::{Attributes, MAX_PARTS, etag_of};
use crate::store::multipart::uploads::{UPLOAD, Upload};
use crate::store::settings::rules::{DAY_MS, Expiration, RawRules, Rule};
use crate::store::settings::{BucketSettings, bucket_attributes};

type Target = fn(&[u8]);

/// All targets, by name.
pub const TARGETS: [(&str, Target); 4] = [
    ("form", form),
    ("attributes", attributes),
    ("lifecycle", lifecycle),
    ("policy", policy),
];

/// Fuzzes the body of a POST form with the boundary `x`. The gateway serializes the parsed form again, and s3s checks
/// the upload policy against that copy. So the fields must survive the round trip unchanged.
fn form(data: &[u8]) {
    let Some((Ok(form), file)) = Form::parse(data, "x") else {
        return;
    };
    let _ = form.headers();
    let written: Vec<_> =
        block_on(form.body(|_| true, stream::empty()).try_collect()).expect("it is in memory");
    let written = written.concat();
    let (again, _) = Form::parse(&written, "x").expect("a form that was written can be read");
    if let Ok(again) = again {
        assert_eq!(again.fields, form.fields);
    }
    // The parsed fields must not depend on how much of the file has arrived.
    let (early, _) = Form::parse(&data[..data.len() - file.len()], "x").expect("the file has begun");
    assert_eq!(early.ok(), Some(form));
}

/// Fuzzes the extended attributes that any user with write access can store on a file or a directory. The bytes after
/// the first NUL are used as the packed part sizes.
fn attributes(data: &[u8]) {
    let mut parts = data.splitn(2, |byte| *byte == 0).map(<[u8]>::to_vec);
    let json = parts.next().unwrap_or_default();
    let sizes = parts.next().unwrap_or_default();
    let names = [
        ATTRIBUTES,
        UPLOAD,
        bucket_attributes::CORS,
        bucket_attributes::TAGS,
    ];
    let stored = names.into_iter().map(|name| (name.to_owned(), json.clone()));
    let mut node = Node {
        size: 10,
        crc32c: Some(7),
        extended: stored.chain([(PART_SIZES.to_owned(), sizes)]).collect(),
        ..Node::default()
    };
    let directory = Node {
        kind: Kind::Directory.into(),
        ..node.clone()
    };
    let _ = (BucketSettings::of(&directory), Upload::of(&directory));
    let read = Attributes::of(&node);
    let _ = (headers_of(&read, ""), metadata_in(&read), read.part_checksum(1));
    let etag = etag_of(&node, &read);
    let sizes = read.part_sizes();
    assert!(
        !etag.contains(|c: char| c.is_control() || "<>&\"".contains(c)),
        "{etag:?}"
    );
    assert!(
        sizes.len() <= MAX_PARTS as usize
            && (sizes.is_empty() || read.sealed().is_some() || sizes.iter().sum::<u64>() == node.size)
    );

    // Changing the tags stores all attributes again. That may split a sequence of equally sized parts, but must keep
    // the sizes.
    node.extended = read.change().set_extended;
    let again = Attributes::of(&node);
    assert_eq!(again.part_sizes(), sizes);
    let [read, again] = [read, again].map(|mut attributes| {
        attributes
            .content
            .iter_mut()
            .for_each(|content| content.parts.clear());
        attributes
    });
    assert_eq!(again, read);
}

/// Fuzzes lifecycle rules as a client sends them (XML), or as they are stored (JSON). Storing the rules must not change
/// their meaning.
fn lifecycle(data: &[u8]) {
    let Some(raw) = sent_rules(data).or_else(|| stored_rules(data.to_vec())) else {
        return;
    };
    let checked = |raw: &RawRules| {
        raw.rules
            .iter()
            .map(|rule| rule.checked().ok())
            .collect::<Vec<_>>()
    };
    let rules = checked(&raw);
    rules.iter().flatten().for_each(spares_what_is_new);
    let stored = stored_rules(serde_json::to_vec(&raw).expect("rules can be stored"));
    // Very deeply nested JSON can be written but not read back. That is acceptable only if a rule was invalid anyway.
    assert!(stored.map_or(rules.contains(&None), |stored| checked(&stored) == rules));
}

fn sent_rules(body: &[u8]) -> Option<RawRules> {
    let xml = plain_xml(body, LIFECYCLE_ELEMENTS).ok()?;
    assert_eq!(
        plain_xml(xml.as_bytes(), LIFECYCLE_ELEMENTS).ok().as_ref(),
        Some(&xml)
    );
    let sent = BucketLifecycleConfiguration::deserialize(&mut Deserializer::new(xml.as_bytes()));
    translated(sent.ok()?).ok()
}

fn stored_rules(json: Vec<u8>) -> Option<RawRules> {
    let bucket = Node {
        extended: [(bucket_attributes::LIFECYCLE.to_owned(), json)].into(),
        ..Node::default()
    };
    BucketSettings::of(&bucket).lifecycle
}

fn spares_what_is_new(rule: &Rule) {
    match rule.expiration {
        Some(Expiration::Days(days)) => assert!(days > 0),
        Some(Expiration::Date(ms)) => assert_eq!(ms % DAY_MS, 0),
        Some(Expiration::ExpiredDeleteMarker) | None => {}
    }
    assert_ne!(rule.upload_days, Some(0));
    assert!(rule.noncurrent.is_none_or(|it| it.days > 0 || it.spared > 0));
}

/// Fuzzes a policy for the bucket `b`. An accepted policy must be readable after it is stored, and may allow anonymous
/// requests only through the principal `*`.
fn policy(data: &[u8]) {
    let text = String::from_utf8_lossy(data).into_owned();
    let Ok(policy) = Policy::new(&text, Some("b")) else {
        return;
    };
    let stored = AccessDocument {
        policy: Some(text.clone()),
        ..AccessDocument::default()
    };
    let access = Access::of(&stored.bytes());
    assert_eq!(
        (&access.stored, access.policy.statements.len()),
        (&stored, policy.statements.len())
    );
    let question = Question {
        user: None,
        action: Action::GetObject,
        resource: "b/key",
        facts: &|_| Fact::Values(text.split('"').take(50).map(str::to_owned).collect()),
    };
    let is_for_everybody = policy.statements.iter().any(Statement::is_for_everybody);
    assert!(is_for_everybody || access.decide(&question, None) != Verdict::Allow);
}

#[cfg(test)]
include!("../../../fuzz/replay.rs");
