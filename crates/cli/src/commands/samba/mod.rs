//! `minfs samba`: writes the configuration with which Samba gives each user a network drive.
//!
//! Each person gets a personal mount with a token of her own, so the MetaServers enforce her rights and record her name.
//!
//! Invariant: the command can be repeated. It keeps every token that still works, and starts no other program.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use minfs_client::keys::is_person;
use minfs_client::proto::admin::{Entrance, User};
use minfs_client::{Client, Error, Token};
use minfs_daemon::disk::durable;
use minfs_daemon::host::mounts;
use minfs_security::Mode;
use serde_json::json;

use super::profiles::connect::{TOKEN, store};
use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::frontend::ADMINISTRATOR;
use crate::shared::profiles::{Profile, secrets_of};
use crate::shared::terminal::output::{Output, printable};

const PROFILES: &str = "/etc/minfs-samba";
const MOUNTS: &str = "/run/minfs-samba";
const SMB_CONF: &str = "/etc/samba/smb.conf";
const SHARE: &str = "/etc/samba/minfs.conf";
const UNIT: &str = "/etc/systemd/system/minfs-samba@.service";
const ACCOUNTS: &str = "/etc/sysusers.d/minfs-samba.conf";

/// Give Windows and Mac computers a network drive, through Samba
///
/// Run this as root on the machine with Samba, with the right to administer MinFS. The command writes the share "minfs", a
/// systemd unit, and a token for each user. It then prints the commands that start them. Run it again after you have added
/// or deleted a user.
#[derive(Debug, Args)]
pub(crate) struct Samba {
    /// Write the files below this directory. They contain valid tokens, whose keys stay until you delete them
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
    /// The users to add [default: all users that have a right, except admin]
    #[arg(value_name = "USER")]
    users: Vec<String>,
}

/// Returns the name of the Linux account and the Samba account of `user`. systemd creates only accounts with up to 31
/// letters, digits, `_` and `-`, and no digit first. Samba ignores case. A name that must change gets the user's uid
/// appended, so that users with similar names have different accounts.
fn account_of(user: &User) -> String {
    let plain = user.name.to_ascii_lowercase().replace(['.', '@'], "_");
    let has_digit_first = plain.starts_with(|c: char| c.is_ascii_digit());
    if plain == user.name && plain.len() <= 31 && !has_digit_first {
        return plain;
    }
    let prefix = if has_digit_first { "_" } else { "" };
    format!("{prefix}{plain:.19}-{}", user.uid)
}

/// Returns why `user`, who is one of `users`, cannot have a drive, if there is a reason.
fn obstacle(user: &User, users: &[User]) -> Option<&'static str> {
    let account = account_of(user);
    if is_person(user) {
        Some("a token would outlive this person's account at the provider of single sign-on")
    } else if account == "root" {
        Some("the Linux account of that name could reach everybody's files")
    } else if users
        .iter()
        .any(|other| other.name != user.name && account_of(other) == account)
    {
        Some("another user would get the same Linux account")
    } else {
        None
    }
}

fn profile_of(name: &str) -> PathBuf {
    Path::new(PROFILES).join(format!("{name}.yaml"))
}

impl Samba {
    pub(crate) async fn run(
        &self,
        client: &Client,
        settings: &Profile,
        out: &mut Output,
    ) -> Result<Exit, Failure> {
        // This needs the right to administer. Anybody else sees no other users, and would take them for deleted.
        client.upkeep().await?;
        let users = client.users().await?;
        let user_names = self.wanted(&users, out)?;
        let wanted = BTreeSet::from_iter(user_names.keys().cloned());
        let smb_conf = self.read_smb_conf()?;
        let (mut served, invalid): (BTreeSet<_>, BTreeSet<_>) = self
            .configured()?
            .into_iter()
            .partition(|account| self.has_valid_token(account, &users));
        // The running mount of an ended user would pick up a new token, and serve whoever knows the old password.
        let table = fs::read(self.local(mounts::TABLE)).and_then(|table| mounts::parse(&table));
        let mounted = table.unwrap_or_default();
        let is_mounted = |name: &String| {
            let point = Path::new(MOUNTS).join(name);
            mounted.iter().any(|mount| mount.mount_point == point)
        };
        let mut ended = &wanted - &served;
        ended.retain(is_mounted);
        ended.extend(invalid.clone());
        let postponed = &wanted & &ended;
        let added = &(&wanted - &served) - &ended;
        served.extend(added.clone());
        if served.is_empty() && ended.is_empty() {
            let why = "no user can have a drive: run `minfs user add` and `minfs user grant` first";
            return Err(Error::FailedPrecondition(why.to_owned()).into());
        }
        self.write_share(&served, &smb_conf)?;
        for account in &served {
            let new_user = user_names.get(account).filter(|_| added.contains(account));
            self.write_profile(client, settings, account, new_user).await?;
        }
        for name in &invalid {
            let file = self.local(profile_of(name));
            let removed = fs::remove_file(&file).and_then(|()| fs::remove_dir_all(secrets_of(&file)));
            removed.map_err(|error| local_failure(&file, error))?;
        }
        let mut commands = next_commands(&served, &ended, is_mounted);
        if !postponed.is_empty() {
            let names = Vec::from_iter(postponed.iter().map(|account| user_names[account].as_str()));
            commands.push(format!("minfs samba {}", names.join(" ")));
        }
        let document = json!({"users": served, "added": added, "removed": ended, "commands": commands});
        let names = Vec::from_iter(served).join(", ");
        out.result(
            &document,
            format!(
                "Wrote the share \"minfs\" for: {names}. Run as root:\n\n  {}",
                commands.join("\n  ")
            ),
        );
        Ok(Exit::Ok)
    }

    /// Returns the names of the users that the command line asks for, by their accounts.
    fn wanted(&self, users: &[User], out: &Output) -> Result<BTreeMap<String, String>, Failure> {
        if let Some(name) = self
            .users
            .iter()
            .find(|name| users.iter().all(|user| user.name != **name))
        {
            return Err(Error::NotFound(format!("there is no user {name}")).into());
        }
        let mut wanted = BTreeMap::new();
        for user in users {
            let is_named = self.users.contains(&user.name);
            let is_default = self.users.is_empty() && user.name != ADMINISTRATOR && !user.grants.is_empty();
            if !is_named && !is_default {
                continue;
            }
            let name = &user.name;
            let account = account_of(user);
            match obstacle(user, users).map(|why| format!("{name} gets no drive: {why}")) {
                Some(why) if is_named => return Err(Failure::Usage(why)),
                Some(why) => out.remark(printable(&why)),
                None => {
                    if *name != account {
                        out.remark(format!("{name} signs in to the drive as {account}"));
                    }
                    wanted.insert(account, name.clone());
                }
            }
        }
        Ok(wanted)
    }

    /// Returns where the file with the absolute `path` is written.
    fn local(&self, path: impl AsRef<Path>) -> PathBuf {
        self.root.join(PathBuf::from_iter(path.as_ref().iter().skip(1)))
    }

    fn write(&self, path: impl AsRef<Path>, text: impl AsRef<[u8]>) -> Result<(), Failure> {
        let file = self.local(path);
        let written = durable::create_dir_all(file.parent().unwrap_or(&self.root))
            .and_then(|()| durable::replace_file(&file, text.as_ref()));
        written.map_err(|error| local_failure(&file, error))
    }

    fn read_smb_conf(&self) -> Result<String, Failure> {
        let file = self.local(SMB_CONF);
        match fs::read(&file) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(local_failure(&file, error)),
            Err(_) if self.root != Path::new("/") => Ok(String::new()),
            Err(_) => {
                Err(Error::FailedPrecondition(format!("{SMB_CONF} is missing: install Samba first")).into())
            }
        }
    }

    /// Returns the accounts for which an earlier run has written a profile.
    fn configured(&self) -> Result<Vec<String>, Failure> {
        let dir = self.local(PROFILES);
        let entries =
            durable::create_dir_all(&dir).and_then(|()| fs::read_dir(&dir)?.collect::<io::Result<Vec<_>>>());
        let entries = entries.map_err(|error| local_failure(&dir, error))?;
        Ok(entries
            .iter()
            .filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".yaml")?.to_owned()))
            .collect())
    }

    fn token_of(&self, name: &str) -> Option<Token> {
        Token::from_file(&self.local(secrets_of(&profile_of(name)).join(TOKEN))).ok()
    }

    fn has_valid_token(&self, account: &str, users: &[User]) -> bool {
        let mut keys = users
            .iter()
            .filter(|user| account_of(user) == account)
            .flat_map(|user| &user.keys);
        self.token_of(account)
            .is_some_and(|token| keys.any(|key| key.id == token.key()))
    }

    /// Writes the profile with which the mount of `account` connects. It gets none of the administrator's credentials.
    /// With `new_user`, the account gets a new token of that user.
    async fn write_profile(
        &self,
        client: &Client,
        settings: &Profile,
        account: &str,
        new_user: Option<&String>,
    ) -> Result<(), Failure> {
        let has_tls = client.options().tls.mode() != Mode::Off;
        let entrance = if has_tls {
            client.entrance().await?
        } else {
            Entrance::default()
        };
        let dir = secrets_of(&profile_of(account));
        let token = match new_user {
            Some(name) => {
                let (token, key) = client.add_token(name).await?;
                client.label_new_key(name, &key, "Samba").await?;
                token
            }
            None => self
                .token_of(account)
                .ok_or_else(|| local_failure(&dir, io::ErrorKind::NotFound.into()))?,
        };
        store(&self.local(&dir), &token, &entrance).map_err(|error| local_failure(&dir, error))?;
        let profile = Profile {
            server: settings
                .server
                .clone()
                .or_else(|| Some(client.addresses().join(","))),
            tls: has_tls.then(|| "required".to_owned()),
            token_file: Some(dir.join(TOKEN)),
            security_dir: has_tls.then_some(dir),
            ..Profile::default()
        };
        self.write(profile_of(account), profile.text()?)
    }

    /// Writes the files that all users share. `smb_conf` is the text of Samba's own configuration.
    fn write_share(&self, users: &BTreeSet<String>, smb_conf: &str) -> Result<(), Failure> {
        let program = std::env::current_exe().map_err(|error| local_failure("this program", error))?;
        let program = program.to_string_lossy().replace('%', "%%");
        self.write(
            UNIT,
            include_str!("minfs-samba@.service").replace("@MINFS@", &program),
        )?;
        let accounts = String::from_iter(users.iter().map(|name| format!("u {name} - \"MinFS user\"\n")));
        self.write(
            ACCOUNTS,
            format!("# Written by `minfs samba`.\ng minfs-samba -\n{accounts}"),
        )?;
        // To Samba, an empty list of valid users means everybody.
        let names = Vec::from_iter(users.iter().cloned()).join(" ");
        let share = if users.is_empty() {
            ""
        } else {
            include_str!("minfs.conf")
        };
        let mounts = Vec::from_iter(users.iter().map(|name| format!("{MOUNTS}/{name}"))).join(" ");
        self.write(
            SHARE,
            share.replace("@USERS@", &names).replace("@MOUNTS@", &mounts),
        )?;
        let include = format!("include = {SHARE}");
        if smb_conf.lines().any(|line| line.trim() == include) {
            return Ok(());
        }
        // Appending keeps the file's owner, its mode and any link to it.
        let file = self.local(SMB_CONF);
        let opened = fs::File::options().create(true).append(true).open(&file);
        let appended =
            opened.and_then(|mut it| io::Write::write_all(&mut it, format!("\n{include}\n").as_bytes()));
        appended.map_err(|error| local_failure(&file, error))
    }
}

/// Returns the commands that put the written files into effect. The tokens of the users in `ended` had stopped working.
fn next_commands(
    served: &BTreeSet<String>,
    ended: &BTreeSet<String>,
    is_mounted: impl Fn(&String) -> bool,
) -> Vec<String> {
    let units =
        |names: &BTreeSet<String>| String::from_iter(names.iter().map(|name| format!(" minfs-samba@{name}")));
    // A new user with an old name must not inherit the old password.
    let mut commands = Vec::from_iter(ended.iter().map(|name| format!("smbpasswd -x {name}")));
    commands.extend((!ended.is_empty()).then(|| format!("systemctl disable --now{}", units(ended))));
    commands.extend([
        format!("systemd-sysusers {ACCOUNTS}"),
        "systemctl daemon-reload".to_owned(),
    ]);
    commands.extend((!served.is_empty()).then(|| format!("systemctl enable --now{}", units(served))));
    // Only a restart ends the connections of a deleted user, and releases her open documents.
    let verb = if ended.is_empty() {
        "reload-or-restart"
    } else {
        "restart"
    };
    commands.push(format!("systemctl {verb} smbd"));
    // Only Samba knows who has a password. A user whose mount has not started may have the one of a predecessor.
    commands.extend(served.iter().map(|name| {
        if is_mounted(name) {
            format!("pdbedit -u {name} >/dev/null 2>&1 || smbpasswd -a {name}")
        } else {
            format!("smbpasswd -a {name}")
        }
    }));
    commands
}
