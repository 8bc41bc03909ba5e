//! Tunnels between pipes in memory, on a paused clock.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::SplitMix64;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Control, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::frame::{Frame, FrameHeader};
use tokio_util::sync::CancellationToken;

use crate::tunnel::flow::{HALF_CLOSED_TIMEOUT, MOVE_WAIT, TunnelEnd, TunnelFlow};
use crate::tunnel::frames::{CLOSE_FOR_CLIENT, CLOSE_FOR_SERVER, FrameCursor};

const LIMIT: Duration = Duration::from_secs(300);

/// Returns the far ends of a tunnel with small buffers, and its result.
fn tunnel() -> (DuplexStream, DuplexStream, JoinHandle<(TunnelEnd, u64, u64)>) {
    let (client, mut near_client) = duplex(8);
    let (task, mut near_task) = duplex(8);
    let carrying = tokio::spawn(async move {
        let mut up = 0;
        let mut down = 0;
        let mut flow = TunnelFlow::new(Bytes::from_static(b"ahead "), Bytes::new(), false);
        let end = flow.carry(&mut near_client, &mut near_task, LIMIT, pending(), |traffic| {
            up += traffic.up;
            down += traffic.down;
        });
        let end = end.await;
        (end, up, down)
    });
    (client, task, carrying)
}

async fn read(stream: &mut DuplexStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

#[tokio::test(start_paused = true)]
async fn what_came_ahead_goes_first_and_each_side_may_end_first() {
    let (mut client, mut task, carrying) = tunnel();
    let asking = tokio::spawn(async move {
        client.write_all(b"this is more than there is room for").await.unwrap();
        client.shutdown().await.unwrap();
        read(&mut client).await
    });
    assert_eq!(read(&mut task).await, "ahead this is more than there is room for");
    task.write_all(b"so is this here").await.unwrap();
    task.shutdown().await.unwrap();
    assert_eq!(asking.await.unwrap(), "so is this here");
    assert!(matches!(carrying.await.unwrap(), (TunnelEnd::Over, 41, 15)));
}

#[tokio::test(start_paused = true)]
async fn silence_ends_it_and_sooner_when_one_side_has_ended() {
    let (mut client, mut task, carrying) = tunnel();
    let began = Instant::now();
    sleep(LIMIT - Duration::from_secs(1)).await;
    client.write_all(b"x").await.unwrap();
    let mut got = [0; 7];
    task.read_exact(&mut got).await.unwrap();
    assert!(matches!(carrying.await.unwrap(), (TunnelEnd::Silent(LIMIT), 7, 0)));
    let lasted = began.elapsed();
    assert!(lasted >= 2 * LIMIT - Duration::from_secs(1) && lasted < 2 * LIMIT, "{lasted:?}");

    let (client, mut task, carrying) = tunnel();
    task.shutdown().await.unwrap();
    let began = Instant::now();
    assert!(matches!(carrying.await.unwrap(), (TunnelEnd::Silent(HALF_CLOSED_TIMEOUT), 6, 0)));
    assert!(began.elapsed() < LIMIT);
    drop((client, task));
}

#[tokio::test(start_paused = true)]
async fn what_a_side_said_before_it_left_arrives() {
    let (mut client, mut task, carrying) = tunnel();
    task.write_all(b"goodbye").await.unwrap();
    drop(task);
    assert_eq!(read(&mut client).await, "goodbye");
    // Nobody reads the client's bytes.
    assert!(matches!(carrying.await.unwrap(), (TunnelEnd::Over, _, 7)));
}

/// Returns the far ends of a WebSocket, the signal of its move, and its result.
fn websocket(
    buffer: usize,
) -> (DuplexStream, DuplexStream, CancellationToken, JoinHandle<TunnelEnd>) {
    let (client, mut near_client) = duplex(buffer);
    let (task, mut near_task) = duplex(buffer);
    let moved = CancellationToken::new();
    let signal = moved.clone().cancelled_owned();
    let carrying = tokio::spawn(async move {
        let mut flow = TunnelFlow::new(Bytes::new(), Bytes::new(), true);
        flow.carry(&mut near_client, &mut near_task, LIMIT, signal, drop).await
    });
    (client, task, moved, carrying)
}

/// Draws frames of all kinds and lengths, as another library writes them.
fn frames(prng: &mut SplitMix64, is_masked: bool) -> Vec<Vec<u8>> {
    let kinds = [Data::Text, Data::Binary, Data::Continue].map(OpCode::Data);
    let kinds = [&kinds[..], &[OpCode::Control(Control::Ping)]].concat();
    let lengths = [0, 1, 7, 125, 126, 300, 65_535, 65_536, 70_000];
    let frame = |_| {
        let header = FrameHeader {
            is_final: prng.random(),
            // The bit of compressed messages.
            rsv1: prng.random(),
            opcode: kinds[prng.random_range(0..kinds.len())],
            mask: is_masked.then(|| prng.random()),
            ..FrameHeader::default()
        };
        // Each byte of the payload would begin a close frame.
        let payload = vec![0x88; lengths[prng.random_range(0..lengths.len())]];
        let mut bytes = Vec::new();
        Frame::from_payload(header, payload.into()).format(&mut bytes).unwrap();
        bytes
    };
    (0..6).map(frame).collect()
}

#[tokio::test(start_paused = true)]
async fn the_close_frame_never_falls_inside_a_frame() {
    for seed in 0..400 {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let (client, task, moved, carrying) = websocket(prng.random_range(500..40_000));
        let is_up = prng.random();
        let (mut sender, mut receiver, close) = match is_up {
            true => (client, task, CLOSE_FOR_SERVER),
            false => (task, client, CLOSE_FOR_CLIENT),
        };
        let frames = frames(&mut prng, is_up);
        // Half of the moves fall into a header.
        let frame = prng.random_range(0..frames.len());
        let in_header = prng.random();
        let length = frames[frame].len();
        let within = prng.random_range(0..if in_header { length.min(14) } else { length });
        let bytes = frames.concat();
        let cut = frames[..frame].concat().len() + within;
        let expected = [&frames[..frame + usize::from(within > 0)].concat(), close].concat();
        let mut received = vec![0; cut];
        let (sent, read) =
            tokio::join!(sender.write_all(&bytes[..cut]), receiver.read_exact(&mut received));
        sent.and(read).unwrap();
        moved.cancel();
        let (sent, read) =
            tokio::join!(sender.write_all(&bytes[cut..]), receiver.read_to_end(&mut received));
        sent.and(read).unwrap();
        assert!(received == expected, "seed {seed}");
        drop((sender, receiver));
        assert!(matches!(carrying.await.unwrap(), TunnelEnd::Moved));
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_move_a_tunnel_ends_within_a_second_whatever_its_sides_do() {
    let cases: [(&str, &[u8], &[u8]); 3] = [
        ("both ignore the close frame", b"", CLOSE_FOR_CLIENT),
        ("a frame does not end", b"\x82\x7f\xff\xff\xff\xff\xff\xff\xff\xffhalf", b""),
        ("the task has sent a close frame", b"\x88\x00", b""),
    ];
    for (case, sent, added) in cases {
        let (mut client, mut task, moved, carrying) = websocket(100);
        task.write_all(sent).await.unwrap();
        let mut received = vec![0; sent.len()];
        client.read_exact(&mut received).await.unwrap();
        let began = Instant::now();
        moved.cancel();
        assert!(matches!(carrying.await.unwrap(), TunnelEnd::Moved), "{case}");
        assert_eq!(began.elapsed(), MOVE_WAIT, "{case}");
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, [sent, added].concat(), "{case}");
    }
}

#[test]
fn a_message_counts_once_however_many_frames_it_has() {
    let mut cursor = FrameCursor::default();
    let mut bytes = &b"\x01\x01a\x89\x00\x80\x01b\x82\x00"[..];
    while !bytes.is_empty() {
        bytes = &bytes[cursor.pass_frame(bytes)..];
    }
    assert_eq!((cursor.take_messages(), cursor.take_messages()), (2, 0));
}
