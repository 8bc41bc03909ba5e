//! Handovers between proxy processes: their files, their waits, and newly opened sockets.

use std::io::{self, Write as _};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::thread;

use tokio_util::sync::CancellationToken;

use super::harness::{Owners, Setup, config};
use crate::config::CheckedConfig;
use crate::config::listener::ListenerConfig;
use crate::listeners::handover::{HandoverOffer, ReceivedSockets, prepare, request_sockets};
use crate::listeners::sockets::{Sockets, SocketsError};

fn checked(change: impl FnOnce(&mut Setup)) -> CheckedConfig {
    config(&Owners::none(), change).check().unwrap()
}

fn anywhere() -> ListenerConfig {
    "127.0.0.1:0".parse::<std::net::SocketAddr>().unwrap().into()
}

/// Creates an offer with its own file.
fn offered(folder: &Path) -> (PathBuf, HandoverOffer, CancellationToken) {
    let path = folder.join("handover");
    let stop = CancellationToken::new();
    let sockets = Sockets::bind(&checked(|_| {})).unwrap();
    let offer =
        prepare(&path).unwrap().offer(sockets, CancellationToken::new(), stop.clone()).unwrap();
    (path, offer, stop)
}

/// Creates an offer that sends no sockets, but these bytes before it closes the connection.
fn offer_bytes(path: &Path, bytes: &'static [u8]) -> ReceivedSockets {
    let listener = UnixListener::bind(path).unwrap();
    let talks = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.write_all(&[0; 128]).unwrap();
        stream.write_all(bytes).unwrap();
    });
    let taken = request_sockets(path).unwrap().expect("somebody offers");
    talks.join().unwrap();
    taken
}

#[test]
fn who_is_taken_over_from_leaves_the_file_to_the_next() {
    let folder = tempfile::tempdir().unwrap();
    let (path, offer, stop) = offered(folder.path());
    let taken = request_sockets(&path).unwrap().expect("somebody offers");
    assert_eq!(taken.sockets.len(), 1);
    assert!(!offer.is_taken());
    taken.confirm_serving().unwrap();
    // The old process closed the connection, so it knows about the handover.
    assert!(offer.is_taken() && stop.is_cancelled());
    // The next process is about to replace the file. Removing it now could remove the new file.
    drop(offer);
    assert!(path.exists());
    assert!(request_sockets(&path).unwrap().is_none(), "nobody is behind it");
}

#[test]
fn an_offer_that_nobody_takes_leaves_no_file_and_a_later_ones_alone() {
    let folder = tempfile::tempdir().unwrap();
    let (path, first, _) = offered(folder.path());
    let (_, second, _) = offered(folder.path());
    drop(first);
    assert!(path.exists());
    drop(second);
    assert!(!path.exists());
    drop(prepare(&path).unwrap());
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[test]
fn who_is_stopped_while_the_next_starts_waits_for_nobody() {
    let folder = tempfile::tempdir().unwrap();
    let (path, offer, _) = offered(folder.path());
    let taken = request_sockets(&path).unwrap().expect("somebody offers");
    drop(offer);
    // The old process did not time out, so this one is not too late.
    taken.confirm_serving().unwrap();
}

#[test]
fn one_that_takes_nothing_leaves_all_as_it_was() {
    let folder = tempfile::tempdir().unwrap();
    let (path, offer, stop) = offered(folder.path());
    drop(request_sockets(&path).unwrap().expect("somebody offers"));
    // The old process notices the failure before it accepts the next one.
    let taken = request_sockets(&path).unwrap().expect("somebody offers still");
    assert!(!offer.is_taken() && !stop.is_cancelled());
    taken.confirm_serving().unwrap();
    assert!(offer.is_taken());
}

#[test]
fn where_the_old_process_has_ended_the_new_one_serves_and_where_it_goes_on_not() {
    let folder = tempfile::tempdir().unwrap();
    offer_bytes(&folder.path().join("ended"), b"").confirm_serving().unwrap();
    let error = offer_bytes(&folder.path().join("late"), b"l").confirm_serving().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
}

#[test]
fn listeners_come_and_go_as_one_process_takes_over_from_another() {
    let before = checked(|config| config.listeners.push(anywhere()));
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("handover");
    let sockets = Sockets::bind(&before).unwrap();
    let [kept, gone] = <[_; 2]>::try_from(sockets.addresses(&before)).unwrap();
    let offer = prepare(&path)
        .unwrap()
        .offer(sockets, CancellationToken::new(), CancellationToken::new())
        .unwrap();
    let given = || request_sockets(&path).unwrap().expect("somebody offers").sockets;
    // Without any common address, the other process is a different proxy.
    let error = Sockets::take_over(&checked(|_| {}), given()).unwrap_err();
    assert!(matches!(&error, SocketsError::Strange(_, given) if given.len() == 2), "{error}");
    let wanted = checked(|config| {
        config.listeners = vec![ListenerConfig::new(kept.clone()), anywhere()];
    });
    let sockets = Sockets::take_over(&wanted, given()).unwrap();
    let now = sockets.addresses(&wanted);
    assert!(now[0] == kept && now[1] != gone, "{now:?}");
    drop(offer);
    // A service manager must provide all sockets.
    let error = Sockets::adopt(&wanted, vec![]).unwrap_err();
    assert!(error.to_string().contains("ListenStream"), "{error}");
}
