//! `top` in a terminal.

use std::fs::File;
use std::io::Read as _;
use std::process::Stdio;

use mandoline_tests::command::{mandoline, run, text};
use mandoline_tests::two_tasks::Scene;
use mandoline_tests::wait::until;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

#[test]
fn the_busiest_tasks_are_shown_in_a_narrow_terminal_too() {
    let scene = Scene::start();
    let output = run(&scene.to(&["top"]));
    let printed = text(&output.stderr);
    assert!(output.status.code() == Some(2) && printed.contains("needs a terminal"), "{printed}");

    let screen = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&screen).unwrap();
    unlockpt(&screen).unwrap();
    let size = Winsize { ws_row: 12, ws_col: 40, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(&screen, size).unwrap();
    let terminal = ptsname(&screen, Vec::new()).unwrap().into_string().unwrap();
    let terminal = File::options().read(true).write(true).open(terminal).unwrap();
    let mut command = mandoline(&scene.to(&["top", "kv"]));
    let mut top = command.stdout(Stdio::from(terminal)).spawn().unwrap();
    let mut screen = File::from(screen);
    let mut shown = Vec::new();
    until("the tasks", || {
        let mut piece = [0; 4096];
        let length = screen.read(&mut piece).unwrap();
        shown.extend_from_slice(&piece[..length]);
        text(&shown).contains("kv-1").then_some(())
    });
    let shown = text(&shown);
    let lines = shown.split("\r\n").map(|line| line.split('\x1b').next().unwrap());
    assert!(lines.into_iter().all(|line| line.chars().count() <= 40), "{shown:?}");
    let pid = rustix::process::Pid::from_child(&top);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert!(top.wait().unwrap().success());
}
