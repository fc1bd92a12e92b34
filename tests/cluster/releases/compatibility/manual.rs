//! Uses what the manual shows of the Rust client, so that a change that breaks its examples does not compile.
//!
//! The sources are `docs/guides/rust-client.md`, `crates/client/README.md` and the first page of the crate's
//! documentation. The examples in that documentation are doctests, so only the names in its text are repeated here.

use std::path::Path;
use std::time::Duration;

use futures::TryStreamExt;
use minfs_client::files::{Content, Files, Opened, TransferError, TransferOptions, WriteOptions, Writer};
use minfs_client::proto::v1::{Condition, Delete};
use minfs_client::{Client, Error, Moment, Operation, Options, Reason, Source, Target, Token};
use minfs_security::Tls;
use tokio::io::AsyncWriteExt;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

async fn connect() -> Result<Files> {
    let servers = Source::servers("m1:9090,m2:9090,m3:9090")?;
    let client = Client::connect(servers, Options::default()).await?;
    client.create_with_parents("/reports").await?;
    Ok(Files::new(client.clone(), TransferOptions::default()))
}

fn options(timeout: Duration, tls: Tls, token: Token) -> Options {
    Options {
        timeout,
        tls,
        token: Some(token),
        ..Options::default()
    }
}

async fn put_and_get(files: &Files) -> Result {
    let content = Content::open(Path::new("june.csv")).await?;
    files.put(content, "/reports/june.csv", &|_| ()).await?;
    files
        .get("/reports/june.csv", Path::new("copy.csv"), &|_| ())
        .await?;
    Ok(())
}

async fn write(files: &Files) -> Result {
    let mut writer: Writer = files.create("/reports/june.csv", WriteOptions::default()).await?;
    tokio::io::copy(&mut tokio::fs::File::open("june.csv").await?, &mut writer).await?;
    writer.commit().await?;

    let mut writer = files.edit("/reports/june.csv", WriteOptions::default()).await?;
    writer.write_at(writer.size(), b"total,1234\n").await?;
    writer.commit().await?;
    Ok(())
}

async fn write_on_a_condition(files: &Files, directory: u64, condition: Condition) -> Result {
    let target = Target {
        directory,
        path: "june.csv".to_owned(),
    };
    let options = WriteOptions {
        condition: Some(condition),
        ..WriteOptions::default()
    };
    let mut writer = files.create(target, options).await?;
    writer.flush().await?;
    writer.shutdown().await?;
    Ok(())
}

async fn read(files: &Files) -> Result<usize> {
    let mut file: Opened = files.open("/reports/june.csv").await?;
    let footer = file.read_at(file.node().size.saturating_sub(4096), 4096).await?;
    tokio::io::copy(&mut file, &mut tokio::io::sink()).await?;
    Ok(footer.len())
}

async fn read_the_past(client: &Client, time: i64) -> Result {
    client.create_snapshot("before").await?;
    let moment: Moment = client.moment_at(time).await?;
    client.at(moment).stat("/reports").await?;
    client.restore("/reports", None).await?;
    Ok(())
}

async fn change_atomically(client: &Client) -> Result {
    let delete = Delete {
        target: Some("/reports/june.csv".into()),
        ..Default::default()
    };
    client.change_all(vec![Operation::Delete(delete)]).await?;
    Ok(())
}

async fn watch(client: &Client) -> Result {
    let mut watch = client.watch("/reports").await?;
    while let Some(changes) = watch.try_next().await? {
        for change in changes {
            println!("{} exists: {}", change.path, change.node.is_some());
        }
    }
    client.watch_after("/reports", watch.moment()).await?;
    Ok(())
}

fn advice(error: &TransferError) -> &'static str {
    let error = match error {
        TransferError::Meta(error) => error,
        TransferError::Changed(_) => return "open the file again",
        _ => return "give up",
    };
    if error.reason() == Some(Reason::ChangesExpired) {
        return "start a new watch";
    }
    match error {
        Error::NotFound(_)
        | Error::AlreadyExists(_)
        | Error::InvalidArgument(_)
        | Error::FailedPrecondition(_) => "correct the request",
        Error::Denied(_) => "ask an administrator for the right",
        Error::Unavailable(_) => "try again later",
        Error::OutcomeUnknown(_) => "check, then decide",
        Error::Server { .. } => "read the server's log",
        Error::Address(_) => "correct the address",
    }
}
