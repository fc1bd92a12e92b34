//! Invitations: a single text with everything that a person needs to connect another machine, namely the site's
//! addresses, its CA certificate and a token.
//!
//! `minfs user invite` and the console create invitations with [`Client::entrance`] and [`Client::invite`].
//! `minfs connect` reads them with [`parse`]. Mail and chat programs wrap, indent and quote lines. An invitation is
//! therefore one word with a marker at each end, and includes a checksum to detect damage.

use std::io::ErrorKind;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use futures::future::BoxFuture;
use minfs_proto::admin::{Entrance, Invitation};
use minfs_proto::transport::address::HostPort;
use minfs_security::Mode;
use prost::Message;

use crate::{Client, Error, Result};

/// How the text of an invitation begins.
pub const BEGINNING: &str = "minfs-invitation:";

/// The character that ends the text of an invitation.
pub const END: char = '.';

/// Encodes an invitation as text. The text contains a token, so keep it secret.
pub fn text(invitation: &Invitation) -> String {
    let mut bytes = invitation.encode_to_vec();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    format!("{BEGINNING}{}{END}", STANDARD_NO_PAD.encode(bytes))
}

/// Removes what mail and chat programs add to a long word: spaces, quotation marks at line starts, and invisible
/// characters such as zero-width spaces and soft hyphens. Also turns typographic hyphens back into plain ones.
pub fn unwrapped(text: &str) -> String {
    let plain = text.chars().map(|c| {
        if ('\u{2010}'..='\u{2015}').contains(&c) {
            '-'
        } else {
            c
        }
    });
    plain
        .filter(|c| c.is_ascii_graphic() && !">`".contains(*c))
        .collect()
}

/// Reads the first invitation in a text.
///
/// # Errors
/// Returns [`Error::InvalidArgument`] if the text contains no invitation, or a damaged one. The message never quotes
/// the secret text.
pub fn parse(text: &str) -> Result<Invitation> {
    let wrong = |why: &str| Error::InvalidArgument(why.to_owned());
    let word = unwrapped(text);
    let (_, rest) = word.split_once(BEGINNING).ok_or_else(|| {
        wrong("this is no invitation: an administrator makes one with `minfs user invite`, or in the console")
    })?;
    let decoded = || {
        let bytes = STANDARD_NO_PAD.decode(rest.split(END).next()?).ok()?;
        let (message, checksum) = bytes.split_last_chunk()?;
        Invitation::decode(message)
            .ok()
            .filter(|_| crc32c::crc32c(message).to_le_bytes() == *checksum)
    };
    decoded().ok_or_else(|| {
        wrong("the invitation is cut off or damaged: copy all of it, up to the full stop at its end")
    })
}

impl Client {
    /// Returns the addresses and the CA certificate with which other machines can connect to this site.
    ///
    /// # Errors
    /// Returns [`Error::FailedPrecondition`] if the site does not use TLS, and [`Error::Unavailable`] or
    /// [`Error::Denied`] if no MetaServer returns its status.
    pub fn entrance(&self) -> BoxFuture<'_, Result<Entrance>> {
        Box::pin(async move {
            let statuses = self.started_members().await?;
            let tls = &self.options().tls;
            // Trust reported connection details only from a standalone server. In a cluster, any DataServer could
            // report false addresses, and so direct people to another site.
            let is_single = tls.mode() == Mode::Off || tls.has_relay();
            let reported = statuses
                .answered()
                .find_map(|status| status.condition.clone()?.entrance);
            if let Some(entrance) = reported.filter(|_| is_single) {
                return Ok(entrance);
            }
            let Some(dir) = tls.dir().filter(|_| tls.mode() != Mode::Off) else {
                if let (None, Some(first)) = (statuses.answered().next(), self.addresses().first()) {
                    // No server answered. Ask one again to get an error that explains why.
                    self.node_status(first, self.timeout()).await?;
                }
                let why = "other machines cannot connect to this site with TLS: start `minfs server` with --network, or secure the cluster";
                return Err(Error::FailedPrecondition(why.to_owned()));
            };
            let read = |name| match minfs_input::text_file::read(&dir.join(name)) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
                read => read.map_err(|error| {
                    Error::FailedPrecondition(format!("{}: {error}", dir.join(name).display()))
                }),
            };
            let members = statuses.answered().take(1).flat_map(|status| &status.members);
            let mut servers = Vec::from_iter(members.filter(|it| !it.leaving).map(|it| it.grpc_addr.clone()));
            // The MetaServers report their member list only to administrators. For other users, fall back to the
            // addresses that this client knows.
            if servers.is_empty() {
                servers = self.addresses();
            }
            let is_local = |address: &String| HostPort::split(address).is_some_and(|it| it.is_loopback());
            if !servers.iter().all(is_local) {
                servers.retain(|address| !is_local(address));
            }
            Ok(Entrance {
                servers,
                ca: read("ca.pem")?,
                crl: read("crl.pem")?,
                ..Entrance::default()
            })
        })
    }

    /// Creates a token for `user`, and an invitation that contains it. Also returns the id of the access key behind the
    /// token; deleting that key revokes the invitation.
    ///
    /// # Errors
    /// Fails if the user does not exist, has too many keys, or the caller may not create keys for that user.
    pub async fn invite(&self, user: &str, entrance: Entrance) -> Result<(Invitation, String)> {
        let (token, key) = self.add_token(user).await?;
        let entrance = Some(entrance);
        let token = token.to_string();
        Ok((Invitation { entrance, token }, key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Invitation {
        let entrance = Entrance {
            servers: vec!["nas:9443".to_owned()],
            ca: "CA".to_owned(),
            ..Entrance::default()
        };
        Invitation {
            entrance: Some(entrance),
            token: "minfs1:anna".to_owned(),
        }
    }

    #[test]
    fn an_invitation_survives_a_mail() {
        let text = text(&sample());
        let lines = Vec::from_iter(text.as_bytes().chunks(10).map(String::from_utf8_lossy));
        let quoted = format!(
            "Hello Anna. Here it is:\r\n\r\n> {}\r\nBye.",
            lines.join("\r\n> \u{a0}")
        );
        let chatted =
            format!("\u{feff}`{}`", lines.join("\u{200b}\u{ad}\u{2060}\u{200e}")).replace('-', "\u{2011}");
        for text in [&text, text.trim_end_matches(END), &quoted, &chatted] {
            assert_eq!(parse(text).unwrap(), sample());
        }
    }

    #[test]
    fn each_cut_and_each_wrong_letter_is_noticed() {
        let text = text(&sample());
        for at in 0..text.len() - 1 {
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            assert!(parse(&text[..at]).is_err(), "{at}");
            assert!(
                parse(&[&text[..at], other, &text[at + 1..]].concat()).is_err(),
                "{at}"
            );
        }
    }
}
