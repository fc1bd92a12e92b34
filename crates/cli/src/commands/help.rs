//! `minfs --help`, and the commands that print help for other programs: `completions` and `man-pages`.

use std::path::PathBuf;

use clap::Args;
use clap_complete::Shell;

use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::terminal::output::Output;

/// The layout of `minfs --help`. The list of commands is written out because clap cannot group commands. A test checks
/// it against clap's own list.
pub(crate) const TEMPLATE: &str = "\
{about}
{usage-heading} {usage}
Look around
  ls           list directories           find         by name, size or time
  stat         show attributes            cat          print files
  du           sizes of directories       df           space in the cluster
Transfer
  put          upload a file              get          download a file
  cp           copy files and trees       sync         copy only what differs
  share        make a download link       migrate      from the server in Go
  import       from MinIO or other S3     backup       back up, get files back
Change
  mkdir        create directories         touch        create empty files
  mv           rename or move             rm           delete
  ln           create a symbolic link     append       add to the end of a file
  truncate     shrink or extend a file    join         make one file of several
  chmod        change permissions         chown        change the owner
Go back in time
  log          the history of a path      restore      undo a delete or change
  snapshot     name a point in time       retention    shorten a folder's history
Serve
  server       everything in one process  s3           the S3 gateway
  mount        mount as a file system     console      the web console
  init-cluster set up a secured cluster   public       S3 without a key
  samba        drives for Windows and Mac connect      use an invitation
Operate
  cluster      show all servers           node         add, drain or remove one
  fsck         check the files            replicas     show or set replication
  leader       show the leader            ready        health check of a server
  mounts       list mounts, or end one    erasure      set up erasure coding
  replace-disk replace a server's disk    csi          volumes for Kubernetes
Control access
  user         users, rights and keys     token        narrow a token
  security     make certificates          quota        limit a directory
  encryption   show or require it         encrypt      convert a server's data
Automate, and type less
  apply        users, buckets from a file watch        print changes as they come
  profile      save options by name       shell        run commands in turn
  completions  for bash, zsh and fish     help         help for a command

Options:
{options}{after-help}";

pub(crate) const EXIT_CODES: &str = "\
Exit codes:
  0  done                                 6  unavailable: try again later         130  interrupted
  1  a check has found a problem          7  outcome unknown: check first         143  terminated
  2  the command line is wrong            8  a local file or the output fails
  3  not found                            9  any other error of the server
  4  already exists                       10 content is damaged or lost
  5  another wrong request                11 not allowed";

/// Print the script that completes commands and options in a shell
///
/// In bash, run `source <(minfs completions bash)`. In zsh, run `source <(minfs completions zsh)`. In fish, run
/// `minfs completions fish | source`.
#[derive(Debug, Args)]
#[command(alias = "completion")]
pub(crate) struct Completions {
    /// The shell to print the script for
    shell: Shell,
    /// The program to complete: minfs, metaserver or dataserver
    #[arg(default_value = "minfs")]
    program: String,
}

impl Completions {
    pub(crate) fn run(&self, out: &mut Output, programs: Vec<clap::Command>) -> Result<Exit, Failure> {
        let Self { shell, program } = self;
        let mut programs = programs.into_iter();
        let unknown = || Failure::Usage(format!("there are no completions for {program}"));
        let mut command = programs.find(|it| it.get_name() == program).ok_or_else(unknown)?;
        // Generate into memory, because clap_complete panics if a write fails.
        let mut script = Vec::new();
        clap_complete::generate(*shell, &mut command, program, &mut script);
        let script = String::from_utf8_lossy(&script);
        if out.json() {
            out.document(&serde_json::json!({ "script": script }));
        } else {
            out.text(&script);
        }
        Ok(Exit::Ok)
    }
}

/// Write the man pages of all programs
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct ManPages {
    /// The directory to write the man pages to
    dir: PathBuf,
}

impl ManPages {
    pub(crate) fn run(&self, minfs: clap::Command, servers: Vec<clap::Command>) -> Result<Exit, Failure> {
        let dir = &self.dir;
        let failed = |error| local_failure(dir, error);
        std::fs::create_dir_all(dir).map_err(failed)?;
        // roff reflows text and would destroy the columns, so give each exit code its own paragraph.
        let exit_codes = EXIT_CODES
            .lines()
            .flat_map(|line| line.split("   "))
            .map(str::trim);
        let mut exit_codes: Vec<_> = exit_codes.filter(|code| !code.is_empty()).collect();
        exit_codes.sort_by_key(|code| {
            code.split([' ', ','])
                .next()
                .and_then(|number| number.parse::<u8>().ok())
        });
        let minfs = minfs.after_help(exit_codes.join("\n\n"));
        for program in [minfs].into_iter().chain(servers) {
            clap_mangen::generate_to(program, dir).map_err(failed)?;
        }
        Ok(Exit::Ok)
    }
}
