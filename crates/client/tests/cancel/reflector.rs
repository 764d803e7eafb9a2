use stentor_client::{KeyRange, Result, Update};

use super::{dropped_everywhere, nothing, polled};
use crate::harness::{TestServer, soon};

#[tokio::test(start_paused = true)]
async fn waiting_for_a_reflector_is_cancel_safe() -> Result<()> {
    let server = TestServer::start().await;
    let client = server.client();
    let copy = client.reflect(KeyRange::prefix("k")).start();
    let (ready, drops) = dropped_everywhere(|| copy.ready(), nothing()).await;
    assert!(ready.is_ok() && drops >= 1, "{drops}");
    let mut drops = 0;
    for n in 0..10 {
        let key = format!("k{n}");
        let revision = copy.revision().next();
        let (waited, _) = tokio::join!(
            soon(polled(1, copy.wait_for(revision))),
            server.put(&key, "v")
        );
        drops += usize::from(waited.is_none());
        copy.wait_for(revision).await?;
        assert!(copy.get(key).is_some());
    }
    assert!(drops >= 1, "{drops}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn subscriptions_are_cancel_safe() {
    let server = TestServer::start().await;
    let client = server.client();
    let copy = client.reflect(KeyRange::prefix("k")).start();
    copy.ready().await.unwrap();
    let (_, mut changes) = copy.subscribe();

    let mut revisions = Vec::new();
    let mut drops = 0;
    for n in 0..50 {
        // Dropped after it is woken once or twice.
        let (mut taken, last) = tokio::join!(
            soon(polled(1 + n % 2, changes.changed())),
            server.put("k", "v")
        );
        loop {
            match taken {
                Some(values) => revisions.extend(
                    values
                        .unwrap()
                        .values()
                        .flatten()
                        .map(|pair| pair.mod_revision().get()),
                ),
                None => drops += 1,
            }
            if revisions.last() == Some(&last.get()) {
                break;
            }
            taken = soon(polled(2, changes.changed())).await;
        }
    }

    assert_eq!(revisions, (2..=51).collect::<Vec<_>>());
    assert!(drops >= 25, "{drops}");
}

#[tokio::test(start_paused = true)]
async fn following_is_cancel_safe() {
    let server = TestServer::start().await;
    let mut follow = server.client().follow(KeyRange::all());
    let mut drops = 0;
    for _ in 0..10 {
        let written = server.put("k", "v").await;
        let mut puts = 0;
        loop {
            match soon(polled(1, follow.next()))
                .await
                .map(|update| update.unwrap().unwrap())
            {
                None => drops += 1,
                Some(Update::Synced(position)) if position.revision() == written => break,
                update => puts += usize::from(matches!(update, Some(Update::Put(_)))),
            }
        }
        assert_eq!(puts, 1);
    }
    assert!(drops >= 1, "{drops}");
}
