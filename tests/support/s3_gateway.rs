//! The gateway `minfs s3` as a process.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use object_store::ClientOptions;
use object_store::aws::{AmazonS3, AmazonS3Builder};

use super::cluster::Port;
use super::minfs::minfs;
use super::process::{Running, Signal};

/// The access key and its secret.
pub const KEY: [&str; 2] = ["anna", "a-secret-of-anna"];

/// The timeout of one S3 request. It is long because a benchmark transfers 64 large objects at once on one disk.
const TIMEOUT: Duration = Duration::from_mins(10);

/// Returns an S3 client for `bucket` that signs its requests with [`KEY`].
pub fn client(endpoint: &str, bucket: &str) -> AmazonS3 {
    builder(endpoint, bucket).build().unwrap()
}

/// Returns the settings of [`client`], for a test that adds its own.
pub fn builder(endpoint: &str, bucket: &str) -> AmazonS3Builder {
    // Clients of HTTP need a provider also without TLS. An error means that there is one.
    #[expect(deprecated)]
    let _ = rustls::crypto::ring::default_provider().install_default();
    // Plain HTTP needs no CA certificates, and a bare system has none.
    let options = ClientOptions::new()
        .with_allow_http(true)
        .with_no_system_certificates(endpoint.starts_with("http://"))
        .with_timeout(TIMEOUT);
    AmazonS3Builder::new()
        .with_endpoint(endpoint)
        .with_bucket_name(bucket)
        .with_region("us-east-1")
        .with_access_key_id(KEY[0])
        .with_secret_access_key(KEY[1])
        .with_client_options(options)
}

/// A running gateway. It is killed when the test ends, also when the test fails.
pub struct Gateway {
    process: Running,
    /// The gateway's URL, in the form `http://127.0.0.1:PORT`.
    pub endpoint: String,
    monitoring: Option<Port>,
}

impl Gateway {
    /// Starts a gateway for the cluster with these servers, and waits until it listens.
    pub fn start(servers: &str, arguments: &[&str]) -> Gateway {
        let key = [("MINFS_ACCESS_KEY", KEY[0]), ("MINFS_SECRET_KEY", KEY[1])];
        Gateway::start_with(servers, arguments, &key)
    }

    /// Starts a gateway and waits until it listens. The variables in `environment` give the gateway its access key or
    /// certificate.
    pub fn start_with(servers: &str, arguments: &[&str], environment: &[(&str, &str)]) -> Gateway {
        let mut command = minfs(servers, &["s3", "--listen", "127.0.0.1:0"]);
        command.args(arguments).envs(environment.iter().copied());
        Gateway::spawn(command)
    }

    /// Starts the gateway of another release. `program` is the path of that release's `minfs` executable.
    pub fn start_program(program: &Path, servers: &str) -> Gateway {
        let mut command = Command::new(program);
        command.args(["--server", servers, "s3", "--listen", "127.0.0.1:0"]);
        command
            .env("MINFS_ACCESS_KEY", KEY[0])
            .env("MINFS_SECRET_KEY", KEY[1]);
        command.stdout(Stdio::piped());
        Gateway::spawn(command)
    }

    /// Runs a command that ends with the arguments of `minfs s3`, and waits until the gateway listens.
    pub fn spawn(mut command: Command) -> Gateway {
        let mut process = command.stderr(Stdio::inherit()).spawn().map(Running).unwrap();
        let mut line = String::new();
        BufReader::new(process.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        let endpoint = line.trim().strip_prefix("serving S3 on ").unwrap().to_owned();
        Gateway {
            process,
            endpoint,
            monitoring: None,
        }
    }

    /// Runs a command that ends with the arguments of `minfs s3`, and gives it a port for monitoring.
    pub fn spawn_monitored(mut command: Command) -> Gateway {
        let port = Port::free();
        command.args(["--monitoring-port", &port.number.to_string()]);
        let mut gateway = Gateway::spawn(command);
        gateway.monitoring = Some(port);
        gateway
    }

    /// Returns the address of the gateway's monitoring port. Panics unless the gateway was started with
    /// [`Gateway::spawn_monitored`].
    pub fn monitoring(&self) -> String {
        format!("127.0.0.1:{}", self.monitoring.as_ref().unwrap().number)
    }

    /// Passes the gateway's address and access key to `command`, in the environment variables that AWS tools read.
    pub fn for_program<'c>(&self, command: &'c mut Command) -> &'c mut Command {
        command
            .env("AWS_ENDPOINT_URL", &self.endpoint)
            .env("AWS_ACCESS_KEY_ID", KEY[0])
            .env("AWS_SECRET_ACCESS_KEY", KEY[1])
            .env("AWS_DEFAULT_REGION", "us-east-1")
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Returns the CPU time that the gateway's process has used.
    pub fn processor_time(&self) -> Duration {
        super::process::processor_time(self.process.id())
    }

    /// Ends the gateway at once.
    pub fn kill(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Sends SIGTERM to the gateway, and asserts that it exits successfully.
    pub fn stop(mut self) {
        super::process::signal(&self.process, Signal::TERM);
        assert!(self.process.wait().unwrap().success());
    }
}
