//! `minfs --help`, and the commands that print help for other programs: `completions` and `man-pages`.

use std::path::Path;

use clap::CommandFactory;
use clap_complete::Shell;

use super::output::Output;
use super::transfer::local_failure;
use super::{Arguments, Exit, Failure};

/// clap has no groups of commands. A test compares these with its list.
pub(super) const TEMPLATE: &str = "\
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
Change
  mkdir        create directories         touch        create empty files
  mv           rename or move             rm           delete
  ln           create a symbolic link     append       add to the end of a file
  truncate     shrink or extend a file    join         make one file of several
  chmod        change permissions         chown        change the owner
Go back in time
  log          the history of a path      restore      undo a delete or change
  snapshot     name a point in time       backup       back up, get files back
Serve
  server       everything in one process  s3           the S3 gateway
  mount        mount as a file system     console      the web console
  init-cluster set up a secured cluster   public       S3 without a key
Operate
  cluster      show all servers           node         add, drain or remove one
  fsck         check the files            replicas     show or set replication
  leader       show the leader            ready        health check of a server
  mounts       list mounts, or end one
Control access
  user         users, rights and keys     token        narrow a token
  security     make certificates          quota        limit a directory
Type less
  profile      save options by name       shell        run commands in turn
  completions  for bash, zsh and fish     help         help for a command

Options:
{options}{after-help}";

pub(super) const EXIT_CODES: &str = "\
Exit codes:
  0  done                                 7  outcome unknown: check first
  1  a check has found a problem          8  a local file or the output fails
  2  the command line is wrong            9  any other error of the server
  3  not found                            10 damaged: a checksum does not match
  4  already exists                       11 not allowed
  5  another wrong request                130, 143  interrupted, terminated
  6  unavailable: nothing has changed";

/// Prints the script that completes `program`, which is `minfs` or one of the `servers`.
pub(super) fn completions(
    out: &mut Output,
    shell: Shell,
    program: &str,
    servers: Vec<clap::Command>,
) -> Result<Exit, Failure> {
    let mut programs = [Arguments::command()].into_iter().chain(servers);
    let unknown = || Failure::Usage(format!("there are no completions for {program}"));
    let mut command = programs.find(|it| it.get_name() == program).ok_or_else(unknown)?;
    // The library panics if it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, program, &mut script);
    let script = String::from_utf8_lossy(&script);
    match out.json() {
        true => out.document(&serde_json::json!({ "script": script })),
        false => out.text(&script),
    }
    Ok(Exit::Ok)
}

/// Writes a page for each program and command.
pub(super) fn man_pages(dir: &Path, servers: Vec<clap::Command>) -> Result<Exit, Failure> {
    let failed = |error| local_failure(dir, error);
    std::fs::create_dir_all(dir).map_err(failed)?;
    // roff fills lines, so the columns become paragraphs.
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
    let minfs = Arguments::command().after_help(exit_codes.join("\n\n"));
    for program in [minfs].into_iter().chain(servers) {
        clap_mangen::generate_to(program, dir).map_err(failed)?;
    }
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_has_each_command_once_and_fits_two_screens() {
        let mut command = Arguments::command();
        let help = command.render_help().to_string();
        let rows = TEMPLATE.lines().filter(|line| line.starts_with("  "));
        let mut listed: Vec<_> = rows
            .flat_map(|row| [row.get(2..14), row.get(42..54)])
            .filter_map(|name| Some(name?.trim()))
            .collect();
        let shown = command.get_subcommands().filter(|command| !command.is_hide_set());
        let mut known: Vec<_> = shown.map(clap::Command::get_name).collect();
        listed.sort_unstable();
        known.sort_unstable();
        assert_eq!(listed, known);
        assert!(help.lines().count() <= 60, "{help}");
        assert!(help.lines().all(|line| line.chars().count() <= 120), "{help}");
    }
}
