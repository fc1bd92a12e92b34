//! Invitations: one text with all that a person needs on another machine. It has the addresses of a site, its CA, and a token.
//!
//! `minfs user invite` and the console make one with [`Client::entrance`] and [`Client::invite`]. `minfs connect` reads it with
//! [`parse`]. People send it by mail or chat, which wrap, indent and quote its lines. So it is one word with a mark at each end, and
//! a checksum tells whether it has arrived whole.

use std::io::ErrorKind;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use futures::future::BoxFuture;
use minfs_proto::address::HostPort;
use minfs_proto::admin::{Entrance, Invitation};
use minfs_security::Mode;
use prost::Message;

use crate::view::Statuses;
use crate::{Client, Error, Result};

/// How the text of an invitation begins.
pub const BEGINNING: &str = "minfs-invitation:";

/// How it ends.
pub const END: char = '.';

/// The text of an invitation. It is a secret.
pub fn text(invitation: &Invitation) -> String {
    let mut bytes = invitation.encode_to_vec();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    format!("{BEGINNING}{}{END}", STANDARD_NO_PAD.encode(bytes))
}

/// Reads the first invitation in a text.
///
/// # Errors
/// [`Error::InvalidArgument`]: there is none, or it is damaged. The message has nothing of the text.
pub fn parse(text: &str) -> Result<Invitation> {
    let wrong = |why: &str| Error::InvalidArgument(why.to_owned());
    let word = String::from_iter(text.chars().filter(|c| !c.is_whitespace() && *c != '>'));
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
    /// How other machines reach this site.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`]: the site has no TLS. [`Error::Unavailable`] and [`Error::Denied`]: no MetaServer answers.
    pub fn entrance(&self) -> BoxFuture<'_, Result<Entrance>> {
        Box::pin(async move {
            let (statuses, tls) = (Statuses::of_members(self, None).await, &self.options().tls);
            // In a cluster, each DataServer could report an entrance, and lead people to another site.
            let is_single = tls.mode() == Mode::Off || tls.has_relay();
            let reported = statuses
                .answered()
                .find_map(|status| status.condition.clone()?.entrance);
            if let Some(entrance) = reported.filter(|_| is_single) {
                return Ok(entrance);
            }
            let Some(dir) = tls.dir().filter(|_| tls.mode() != Mode::Off) else {
                if let (None, Some(first)) = (statuses.answered().next(), self.addresses().first()) {
                    // It says why.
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
            // Only administrators see the members.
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

    /// Makes a token for `user`, and an invitation with it. Also returns the id of the token's key: deleting it ends the access.
    ///
    /// # Errors
    /// Those of [`Self::add_token`].
    pub async fn invite(&self, user: &str, entrance: Entrance) -> Result<(Invitation, String)> {
        let (token, key) = self.add_token(user).await?;
        let (entrance, token) = (Some(entrance), token.to_string());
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
        for text in [&text, text.trim_end_matches(END), &quoted] {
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
