//! What all connections share.

use std::sync::Arc;

use minfs_security::Tls;
use s3s::auth::Credentials;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::S3ServiceBuilder;
use s3s::{S3Result, s3_error};

use crate::http::guard::Guard;
use crate::http::host::{BucketNames, Domains};
use crate::http::keys::Users;
use crate::settings::Settings;
use crate::store::session::Store;

/// The largest object that a browser can send with a form, in bytes. It is in memory until it is complete.
const MAX_FORM: u64 = 64 << 20;

/// See the [module](self).
pub(crate) struct Gateway {
    pub(crate) settings: Arc<Settings>,
    pub(crate) users: Users,
    pub(crate) guard: Guard,
    pub(crate) store: Arc<Store>,
    /// How connections are secured.
    pub(crate) tls: Tls,
}

impl Gateway {
    /// The user who has signed a request.
    pub(crate) fn user_of(&self, credentials: Option<&Credentials>) -> S3Result<String> {
        let user = credentials.and_then(|found| self.users.name(&found.access_key));
        user.ok_or_else(|| s3_error!(AccessDenied, "the request is not signed"))
    }

    /// Gives s3s the hosts and the limits. `max_age`: how old a signature may be in seconds, if not 15 minutes.
    pub(crate) fn set_up(&self, mut service: S3ServiceBuilder, max_age: Option<u32>) -> S3ServiceBuilder {
        let mut config = S3Config::default();
        config.post_object_max_file_size = MAX_FORM;
        config.form_max_fields_size = 1 << 20;
        config.form_max_field_size = 64 << 10;
        if let Some(seconds) = max_age {
            config.presigned_url_max_skew_time_secs = seconds;
        }
        service.set_host(Domains(self.settings.domains.clone()));
        service.set_validation(BucketNames);
        service.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        service
    }
}
