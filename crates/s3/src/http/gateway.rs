//! The state that all connections of a gateway share.

use std::sync::Arc;

use http::Method;
use minfs_client::proto::objects::object_keys::is_bucket_name;
use minfs_security::Tls;
use s3s::S3Result;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::S3ServiceBuilder;

use crate::events::targets::Webhooks;
use crate::handlers::access::authorizer::{not_public, settings_of};
use crate::http::guard::Guard;
use crate::http::host::{BucketNames, Domains};
use crate::memory::Memory;
use crate::settings::Settings;
use crate::store::session::Store;
use minfs_client::keys::Keys;

/// The largest object that a browser can send with a form, in bytes. It is in memory until it is complete.
pub(crate) const MAX_FORM: usize = 64 << 20;

/// The settings, access keys, memory budgets and store of a running gateway.
pub(crate) struct Gateway {
    pub(crate) settings: Arc<Settings>,
    pub(crate) keys: Arc<dyn Keys>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) guard: Guard,
    pub(crate) store: Arc<Store>,
    /// How connections are secured.
    pub(crate) tls: Tls,
    pub(crate) trusted_proxies: Vec<ipnet::IpNet>,
    pub(crate) allows_sse_c: bool,
    pub(crate) sign_on: Option<Arc<minfs_sign_on::SignOn>>,
    pub(crate) webhooks: Arc<Webhooks>,
    pub(crate) problems: minfs_daemon::observability::problems::Problems,
}

impl Gateway {
    /// Refuses an unsigned request early, before its body takes any memory, if it names no bucket or writes to a bucket
    /// that allows no anonymous writes.
    pub(crate) async fn admit_stranger(&self, method: &Method, bucket: Option<&str>) -> S3Result<()> {
        let bucket = bucket
            .filter(|name| is_bucket_name(name))
            .ok_or_else(not_public)?;
        if method.is_safe()
            || settings_of(&self.store, bucket)
                .await?
                .access
                .lets_strangers_write()
        {
            Ok(())
        } else {
            Err(not_public())
        }
    }

    /// Returns whether the bucket is public. Only then is an anonymous client told which part of its request is
    /// unsupported.
    pub(crate) async fn is_public(&self, bucket: Option<&str>) -> S3Result<bool> {
        match bucket {
            Some(bucket) => Ok(settings_of(&self.store, bucket).await?.access.is_public()),
            None => Ok(false),
        }
    }

    /// Configures an s3s service with the gateway's domains and limits. `adjust` may change the configuration.
    pub(crate) fn set_up(
        &self,
        mut service: S3ServiceBuilder,
        adjust: impl FnOnce(&mut S3Config),
    ) -> S3ServiceBuilder {
        let mut config = S3Config::default();
        config.post_object_max_file_size = MAX_FORM as u64;
        config.form_max_fields_size = 1 << 20;
        config.form_max_field_size = 64 << 10;
        config.enable_sig_v2 = true;
        // The gateway limits each body itself, and must see whether the client has declared a length.
        config.put_object_max_size = None;
        config.custom_route_max_body_size = None;
        config.normalize_content_length = false;
        // `signature` refuses a longer life, with a message that names the limit.
        config.presigned_url_max_expires_secs = u32::MAX;
        // `admission` ignores the parameter `x-id`, so it must not select the operation.
        config.operation_id_routing = false;
        adjust(&mut config);
        service.set_host(Domains(self.settings.domains.clone()));
        service.set_validation(BucketNames);
        service.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        service
    }
}
