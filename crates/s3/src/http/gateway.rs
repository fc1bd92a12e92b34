//! What all connections share.

use std::sync::Arc;

use minfs_security::Tls;
use s3s::{S3Request, S3Result, s3_error};

use crate::handlers::call::Call;
use crate::http::guard::Guard;
use crate::http::host::is_virtual_host;
use crate::http::keys::Users;
use crate::settings::Settings;
use crate::store::session::Store;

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
    /// Begins to answer a request whose signature is verified.
    pub(crate) fn call<T>(&self, request: &S3Request<T>) -> S3Result<Call> {
        let credentials = request.credentials.as_ref();
        let Some(user) = credentials.and_then(|found| self.users.name(&found.access_key)) else {
            return Err(s3_error!(AccessDenied, "the request is not signed"));
        };
        Ok(Call {
            session: self.store.session(&user),
            settings: self.settings.clone(),
            is_virtual_host: is_virtual_host(&request.headers, &self.settings),
        })
    }
}
