//! The identity of the other end of a connection, as its certificate states it.
//!
//! A certificate that `minfs security` has issued names its owner with a URI such as `minfs://metaserver/meta-9090`. A
//! certificate from another CA may lack this URI. Its owner is then the user whose name is the certificate's common
//! name.

use std::fmt;
use std::str::FromStr;

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The beginning of the URI that names the owner of a certificate.
const SCHEME: &str = "minfs://";

/// The role of a certificate's owner in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// A MetaServer of the cluster. It may forward the requests of others.
    MetaServer,
    /// A DataServer of the cluster.
    DataServer,
    /// An S3 gateway. It may act for its users.
    Gateway,
    /// A person or a program.
    User,
}

impl Role {
    const ALL: [Role; 4] = [Role::MetaServer, Role::DataServer, Role::Gateway, Role::User];

    /// Returns the role's name, as used in certificates and on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::MetaServer => "metaserver",
            Role::DataServer => "dataserver",
            Role::Gateway => "gateway",
            Role::User => "user",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Role, String> {
        let role = Role::ALL.into_iter().find(|role| role.as_str() == text);
        role.ok_or_else(|| format!("must be metaserver, dataserver, gateway or user, is `{text}`"))
    }
}

/// The role and the name of a certificate's owner.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The owner's role.
    pub role: Role,
    /// The node's id, or the user's name.
    pub name: String,
}

impl Identity {
    /// Returns the owner of a certificate, or `None` if the certificate names no owner or more than one.
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Identity> {
        let parsed = EndEntityCert::try_from(certificate).ok()?;
        let mut ours = parsed.valid_uri_names().filter(|uri| uri.starts_with(SCHEME));
        match (ours.next(), ours.next()) {
            (Some(uri), None) => Identity::from_uri(uri),
            (Some(_), Some(_)) => None,
            (None, _) => {
                let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
                let name = parsed.subject().iter_common_name().next()?.as_str().ok()?;
                (!name.is_empty()).then(|| Identity {
                    role: Role::User,
                    name: name.to_owned(),
                })
            }
        }
    }

    /// Returns the URI that represents this identity in a certificate.
    pub fn to_uri(&self) -> String {
        format!("{SCHEME}{}/{}", self.role, self.name)
    }

    fn from_uri(uri: &str) -> Option<Identity> {
        let (role, name) = uri.strip_prefix(SCHEME)?.split_once('/')?;
        let role = role.parse().ok()?;
        (!name.is_empty() && !name.contains('/')).then(|| Identity {
            role,
            name: name.to_owned(),
        })
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_read_from_its_uri() {
        for role in Role::ALL {
            let identity = Identity {
                role,
                name: "x-1.y".to_owned(),
            };
            assert_eq!(Identity::from_uri(&identity.to_uri()), Some(identity));
        }
        for wrong in [
            "minfs://",
            "minfs://metaserver",
            "minfs://metaserver/",
            "minfs://root/x",
            "minfs://user/a/b",
            "minfs://MetaServer/x",
            "spiffe://user/x",
        ] {
            assert_eq!(Identity::from_uri(wrong), None, "{wrong}");
        }
    }
}
