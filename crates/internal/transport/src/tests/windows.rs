//! Tests of flow control windows, with a distant client. Time is paused, so durations are exact.

use futures::future::join_all;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::budget::{MIB, call, settle, slow, streaming};
use super::messages::{echo, framed};
use super::*;

const ROUND_TRIP: Duration = Duration::from_millis(80);

/// Longer than a window stays wide.
const PAUSE: Duration = Duration::from_secs(10);

/// Copies bytes with a delay of half a round trip. Like TCP, it has at most 4 MiB under way.
async fn delay(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    let (sender, mut under_way) = mpsc::channel(64);
    let reading = async move {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            let arrival = Instant::now() + ROUND_TRIP / 2;
            let _ = sender.send((arrival, buffer[..len].to_vec())).await;
        }
    };
    let writing = async {
        while let Some((arrival, bytes)) = under_way.recv().await {
            sleep_until(arrival).await;
            let _ = to.write_all(&bytes).await;
        }
    };
    tokio::join!(reading, writing);
}

async fn distant_client(harness: &Harness) -> SendRequest<Bytes> {
    let (client, link) = tokio::io::duplex(MIB);
    let (from_client, to_client) = tokio::io::split(link);
    let (from_server, to_server) = tokio::io::split(harness.pipe());
    tokio::spawn(delay(from_client, to_server));
    tokio::spawn(delay(from_server, to_client));

    let (send, connection) = h2::client::handshake(client).await.unwrap();
    tokio::spawn(connection);
    sleep(2 * ROUND_TRIP).await;
    send
}

fn large_message() -> Bytes {
    framed(0, &vec![0; MIB]).into()
}

/// Uploads a large message, and returns the number of round trips that this has taken.
async fn upload(send: &mut SendRequest<Bytes>) -> u128 {
    let begun = Instant::now();
    assert_eq!(call(send, PUT, large_message()).await, "0");
    begun.elapsed().as_millis() / ROUND_TRIP.as_millis()
}

#[tokio::test(start_paused = true)]
async fn uploads_after_the_first_take_one_round_trip() {
    let harness = Harness::new(slow(Duration::ZERO));
    let mut send = distant_client(&harness).await;
    assert_eq!(upload(&mut send).await, 2);
    for _ in 0..10 {
        sleep(PAUSE / 5).await;
        assert_eq!(upload(&mut send).await, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connections_leave_their_wide_windows_to_others() {
    let harness = Harness::new(slow(Duration::ZERO));
    let mut idle = Vec::new();
    for _ in 0..SETTINGS.max_wide_windows() {
        let mut send = distant_client(&harness).await;
        assert_eq!(upload(&mut send).await, 2);
        idle.push(send);
    }

    let mut send = distant_client(&harness).await;
    assert!(upload(&mut send).await >= 16);
    sleep(PAUSE).await;
    assert_eq!(upload(&mut send).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_burst_through_a_wide_window_waits_for_memory() {
    let harness = Harness::new(slow(Duration::from_secs(1)));
    let mut send = distant_client(&harness).await;
    upload(&mut send).await;

    let large = large_message();
    let burst = join_all((0..80).map(|_| call(&mut send, PUT, large.clone())));
    assert_eq!(burst.await, ["0"; 80]);
    assert_eq!((harness.held(), harness.closed()), (0.0, 0.0));
}

#[tokio::test(start_paused = true)]
async fn a_stream_continues_after_its_window_has_narrowed() {
    let harness = Harness::new(app(echo));
    let mut send = distant_client(&harness).await;
    upload(&mut send).await;

    // This exceeds the narrow window, but is too little for an update of the wide one.
    let (response, mut body) = send.send_request(grpc(WATCH), false).unwrap();
    let first = framed(0, &vec![0; 200_000]);
    body.send_data(first.into(), false).unwrap();
    sleep(PAUSE).await;

    body.send_data(message(1), true).unwrap();
    let (headers, _) = timeout(PAUSE, finish(response)).await.unwrap().unwrap();
    assert_eq!(headers["grpc-status"], "0");
}

#[tokio::test(start_paused = true)]
async fn unread_data_from_a_wide_window_stays_charged() {
    let harness = Harness::new(streaming(usize::MAX));
    let (mut send, _) = harness.h2().await;
    upload(&mut send).await;

    let (response, mut body) = send.send_request(grpc(WATCH), false).unwrap();
    body.send_data(vec![0; 2 * MIB].into(), false).unwrap();
    sleep(PAUSE).await;
    assert!(harness.held() >= (2 * MIB) as f64, "{}", harness.held());

    drop((response, body));
    settle().await;
    assert_eq!(harness.held(), 0.0);
}
