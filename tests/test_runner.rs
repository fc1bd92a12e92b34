//! The steps of `scripts/test.sh` and `.ci/run`: a failure ends nothing and is listed, and a signal ends everything.
#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// Runs the steps in `script` as the two scripts run theirs.
fn runner(script: &str) -> Command {
    let script = format!("set -euo pipefail; source scripts/checks/steps.sh; {script}; all_passed");
    let mut command = Command::new("scripts/checks/tally.py");
    command.args(["bash", "-c", &script]).env_remove("CI");
    command
}

#[test]
fn a_run_goes_on_after_a_failure_and_lists_all_failures_at_its_end() {
    let steps = "a_test() { echo 'test one::two ... FAILED'; false; }
        step false first; beside step false in the background; step_if false true without its tool; step a_test; step echo last";
    let output = runner(steps).output().unwrap();
    let said = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(1), "{said}");
    let (steps, summary) = said.split_once("\nSKIPPED 1, ").unwrap();
    assert!(steps.contains("\nlast\n"), "{said}");
    for failed in [
        "step: false first",
        "step: false in the background",
        "step: a_test",
        "test: one::two",
    ] {
        assert!(summary.contains(&format!("\nFAILED {failed}\n")), "{said}");
    }
    assert!(
        runner("step true; beside step true")
            .output()
            .unwrap()
            .status
            .success()
    );
}

#[test]
fn a_signal_ends_the_run_and_all_its_processes() {
    for signal in [Signal::INT, Signal::TERM] {
        // Each process has the pipe of the standard error, so that pipe ends only when all have ended.
        let steps = r#"exec 5>&2; beside step sleep 90
            step bash -c 'trap "exit 130" INT; echo started; sleep 90 & wait'; step echo further"#;
        let mut run = runner(steps)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(run.stdout.take().unwrap())
            .lines()
            .map(Result::unwrap);
        assert!(lines.any(|line| line == "started"));
        let signalled = std::time::Instant::now();
        kill_process(Pid::from_child(&run), signal).unwrap();
        assert!(!lines.any(|line| line == "further"));
        assert_eq!(run.wait().unwrap().code(), Some(128 + signal.as_raw()));
        run.stderr.take().unwrap().read_to_end(&mut Vec::new()).unwrap();
        assert!(
            signalled.elapsed().as_secs() < 60,
            "a process has outlived the run"
        );
    }
}
