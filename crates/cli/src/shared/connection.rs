//! Determines the connection settings, and connects to the cluster. The order of precedence is: command-line options,
//! an explicitly selected profile, environment variables, and the profile `default`.

use std::time::{Duration, SystemTime};

use clap::Args;
use minfs_client::{Client, Options, Source, Token};
use minfs_daemon::settings::addresses::{self, Typed, find_servers, split_list};
use minfs_input::home;
use minfs_security::{Mode, Tls, settings as security};

use super::arguments::options::duration;
use super::environment::{Environment, variable};
use super::failure::Failure;
use super::profiles::{self, Profile};

/// The default of `--timeout`.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The options that say how to reach the cluster.
#[derive(Debug, Args)]
pub(crate) struct Connection {
    /// MetaServers, host[:port],… [env: MINFS_SERVER] [default: localhost:9090]
    #[arg(long, global = true, value_name = "ADDRESSES")]
    pub(crate) server: Option<String>,
    /// Find the MetaServers in this etcd [env: MINFS_ETCD]
    #[arg(long, global = true, value_name = "ADDRESSES")]
    pub(crate) etcd: Option<String>,
    /// Saved options: the name or file of a profile [env: MINFS_PROFILE]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) profile: Option<String>,
    /// Time limit for one operation with its retries [default: 30s]
    #[arg(long, global = true, value_name = "TIME", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
    #[command(flatten)]
    pub(crate) security: security::Arguments,
}

impl Connection {
    /// Returns only the settings that were given on the command line.
    pub(crate) fn typed(&self) -> Result<Profile, Failure> {
        if self.server.is_some() && self.etcd.is_some() {
            return Err(Failure::Usage(
                "--server and --etcd exclude each other".to_owned(),
            ));
        }
        Ok(Profile {
            server: self.server.clone(),
            etcd: self.etcd.clone(),
            timeout: self
                .timeout
                .map(|time| humantime::format_duration(time).to_string()),
            security_dir: self.security.security_dir.clone(),
            tls: self.security.tls.map(|mode| mode.to_string()),
            ..Profile::default()
        })
    }

    /// Returns the effective settings, merged from the command line, the profile and the environment.
    pub(crate) fn settings(&self, environment: &Environment) -> Result<Profile, Failure> {
        let typed = self.typed()?;
        let variables = Profile {
            server: environment.server.clone(),
            etcd: environment.etcd.clone(),
            security_dir: environment.security.security_dir.as_ref().map(home::expand),
            ..Profile::default()
        };
        Ok(match self.profile.as_ref().or(environment.profile.as_ref()) {
            Some(name) => typed.or(profiles::read(name, environment)?).or(variables),
            // Ignore the default profile when servers are named, so that its certificate and token are not sent to a
            // different cluster.
            None if typed.names_servers() || variables.names_servers() => typed.or(variables),
            None => {
                let mut default = profiles::read_default(environment)?;
                default
                    .token_file
                    .take_if(|_| variable("MINFS_TOKEN").or(variable("MINFS_TOKEN_FILE")).is_some());
                default.tls.take_if(|_| environment.security.tls.is_some());
                typed.or(variables).or(default)
            }
        })
    }
}

impl Profile {
    /// Connects to the cluster. Returns the source of the MetaServers' addresses (a fixed list or etcd), and the
    /// client.
    pub(crate) async fn connect(&self, environment: &Environment) -> Result<Client, Failure> {
        let source = self.source()?;
        let options = Options {
            timeout: self.timeout()?,
            token: self.token()?,
            tls: self.tls(environment)?,
            ..Options::default()
        };
        let mut servers = self.server.iter().flat_map(|list| split_list(list));
        if options.tls.mode() == Mode::Off
            && let Some(secured) = servers.find(|server| Typed::parse(server).is_ok_and(|it| it.is_https))
        {
            let message = format!("{secured} asks for TLS: name the directory with ca.pem in --security-dir");
            return Err(Failure::Usage(message));
        }
        Ok(Client::connect(source, options).await?)
    }

    /// The servers to connect to. `server` has priority over `etcd`.
    pub(crate) fn source(&self) -> Result<Source, Failure> {
        match (&self.server, &self.etcd) {
            (None, Some(etcd)) => servers(etcd, addresses::ETCD).map(Source::Etcd),
            (list, _) => servers(
                list.as_deref().unwrap_or("localhost:9090"),
                addresses::META_SERVER,
            )
            .map(Source::Servers),
        }
    }

    pub(crate) fn timeout(&self) -> Result<Duration, Failure> {
        let timeout = self.timeout.as_deref().map_or(Ok(TIMEOUT), duration);
        timeout.map_err(|why| Failure::Usage(format!("timeout {why}")))
    }

    /// Loads the user's token from the token file or the environment. A user without a certificate authenticates with
    /// this token.
    pub(crate) fn token(&self) -> Result<Option<Token>, Failure> {
        let token = match &self.token_file {
            Some(file) => Token::from_file(file).map(Some),
            None => Token::from_environment(),
        };
        token.map_err(|error| Failure::Usage(error.to_string()))
    }

    /// Loads the TLS settings and certificates for the connection.
    fn tls(&self, environment: &Environment) -> Result<Tls, Failure> {
        let mode = self.tls.as_deref().map(str::parse).transpose();
        let arguments = security::Arguments {
            security_dir: self.security_dir.clone(),
            tls: mode.map_err(|why| Failure::Usage(format!("tls {why}")))?,
        };
        let settings = arguments
            .settings(&environment.security)
            .map_err(Failure::Usage)?;
        let tls = Tls::open(&settings);
        let tls = tls.map_err(|error| Failure::Usage(format!("{error} (--security-dir)")))?;
        // Report an expired certificate here, because the servers would close the connection without an explanation.
        if tls.expires().is_some_and(|end| end < SystemTime::now()) {
            return Err(Failure::Usage(format!(
                "your certificate in {} has expired: ask for a new one",
                settings.dir.display()
            )));
        }
        Ok(tls)
    }
}

/// Parses a comma-separated list of server addresses. An address without a port gets `default_port`.
pub(crate) fn servers(list: &str, default_port: u16) -> Result<Vec<String>, Failure> {
    find_servers(list, default_port).map_err(Failure::Usage)
}
