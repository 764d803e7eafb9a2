//! PostgreSQL behaves like the database in memory, on which the simulation runs.

use std::collections::BTreeMap;

use futures::TryFutureExt as _;
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use stentor_harness::database::Service;
use stentor_harness::settings::seed;
use stentor_journal::postgres::ClusterInfo;
use stentor_journal::{JournalPlace, JournalSnapshot};

use super::*;

/// The same cluster in both databases.
struct Twins {
    real: Postgres,
    service: Service,
    /// Ids of the real server and of the one in memory.
    servers: (u64, u64),
    appended: usize,
    published: usize,
}

/// Makes a call to both databases, and compares the results.
macro_rules! same {
    ($twins:expr, $database:ident => $call:expr) => {{
        let $database = &$twins.real;
        let real = $call.await?;
        let $database = $twins.service.connect();
        assert_eq!(real, $call.await?, stringify!($call));
        real
    }};
}

impl Twins {
    fn new(url: &str, cluster: &str) -> Twins {
        Twins {
            real: connect(url, cluster),
            service: Service::new(),
            servers: (0, 0),
            appended: 0,
            published: 0,
        }
    }

    async fn step(&mut self, random: &mut StdRng) -> Result<()> {
        let tables = self.service.backup();

        let ids = [0, 1 << 63, u64::MAX];
        let id = ids[random.random_range(0..ids.len())];
        let number = random.random_range(0..2);
        let old = Bytes::from(vec![random.random_range(0..2)]);
        let new = Bytes::from(vec![random.random_range(0..2)]);
        let batch = RowBatch {
            digest: random.random_range(0..JournalPlace::MODULUS),
            data: data(random),
        };

        let draft = match tables.draft {
            Some(draft) if random.random_bool(0.8) => draft,
            _ => id,
        };
        let end = tables
            .head
            .as_ref()
            .map(|head| head.end)
            .unwrap_or_default();

        match random.random_range(0..200) {
            0 => same!(self, database => database.delete()),
            1..3 => same!(self, database => database.mark_lost(old.clone())),
            3..15 => same!(self, database => database.create(old.clone())),
            15..20 => same!(self, database => database.forget(id)),
            20..27 => {
                let stored = tables.head.unwrap_or_default().disagreements;
                let expected = if random.random_bool(0.7) { stored } else { new };
                same!(self, database => database.swap_disagreements(old.clone(), expected.clone(), batch.data.clone()));
            }
            27..35 => {
                same!(self, database => database.reopen(old.clone(), new.clone(), batch.clone()));
            }
            35..43 if tables.head.is_some() => same!(self, database => database.start_snapshot(id)),
            // A chunk without a head keeps the journal from being created until the next deletion.
            43..55 if tables.head.is_some() || random.random_bool(0.1) => {
                same!(self, database => database.write_chunk(draft, number, batch.data.clone()))
            }
            55..70 => {
                same!(self, database => database.read_chunk(id, number));
            }
            70..95 => {
                let row = tables
                    .rows
                    .get(&end.position.saturating_sub(random.random_range(0..4)));
                let mut place = row.map_or(end, |row| row.place);
                place.checksum ^= u64::from(random.random_bool(0.2));
                let snapshot = JournalSnapshot {
                    id: draft,
                    place,
                    chunks: random.random_range(0..3),
                    summary: old,
                };
                self.published += usize::from(
                    same!(self, database => database.publish_snapshot(snapshot.clone())),
                );
            }
            95..105 => {
                let through = if random.random() {
                    u64::MAX
                } else {
                    random.random_range(0..=end.position)
                };
                while self.real.trim(through).await? {}
                while self.service.connect().trim(through).await? {}
            }
            105..125 => {
                let outgoing =
                    BTreeMap::from([(ids[random.random_range(0..ids.len())], batch.data.to_vec())]);
                let sorted = |mut messages: Vec<Bytes>| {
                    messages.sort();
                    messages
                };
                same!(self, database => database.send_and_receive(id, outgoing.clone()).map_ok(sorted));
            }
            _ => {
                let stored = tables
                    .heartbeats
                    .get(&id)
                    .map_or(1, |(sequence, _)| *sequence);
                let increase = if random.random_bool(0.8) {
                    1
                } else if random.random_bool(0.8) {
                    2
                } else {
                    0
                };

                let exchange = Exchange {
                    member: id,
                    sequence: stored + increase,
                    status: new,
                    append: random.random_bool(0.8).then(|| Append {
                        server: 0,
                        batch,
                        notifies_peers: random.random(),
                    }),
                    after: random.random_range(0..=end.position + 1),
                    max_rows: random.random_range(0..8),
                    max_bytes: random.random_range(1..30),
                    lists_members: random.random(),
                };
                self.exchange(exchange, u64::from(random.random_bool(0.1)))
                    .await;
            }
        }
        Ok(())
    }

    /// `other_server` is added to the id of the server.
    async fn exchange(&mut self, exchange: Exchange, other_server: u64) {
        let call = async |database: &dyn Database, server: &mut u64| {
            let mut exchange = exchange.clone();
            exchange
                .append
                .iter_mut()
                .for_each(|append| append.server = *server + other_server);
            let mut response = database
                .exchange(exchange.clone())
                .await
                .map_err(|error| error.kind)?;
            *server = std::mem::take(&mut response.server);
            response.tables = 0;
            response
                .heartbeats
                .retain(|heartbeat| heartbeat.member != exchange.member);
            response
                .heartbeats
                .sort_by_key(|heartbeat| heartbeat.member);
            Ok::<_, DatabaseErrorKind>(response)
        };
        let real = call(&self.real, &mut self.servers.0).await;
        assert_eq!(
            real,
            call(&*self.service.connect(), &mut self.servers.1).await,
            "{exchange:?}"
        );
        self.appended += usize::from(real.is_ok_and(|response| response.has_appended));
    }
}

fn data(random: &mut StdRng) -> Bytes {
    let length = if random.random_bool(0.03) {
        20_000
    } else {
        random.random_range(0..10)
    };
    vec![random.random(); length].into()
}

/// Makes random calls for two clusters in one database.
pub(super) async fn compare(url: &str) -> Result<()> {
    let mut random = StdRng::seed_from_u64(seed(1));
    let mut clusters =
        ["A".repeat(100), "ä'; --".to_owned()].map(|name| (Twins::new(url, &name), name));

    for step in 0.. {
        let mut appended = 0;
        let mut published = 0;
        for (twins, _) in &mut clusters {
            twins.step(&mut random).await?;
            appended += twins.appended;
            published += twins.published;
        }

        if step >= 400 && appended > 50 && published > 3 {
            break;
        }
        ensure!(
            step < 4000,
            "only {appended} appends and {published} snapshots"
        );
    }

    let mut expected = Vec::new();
    for (twins, name) in &clusters {
        let tables = twins.service.backup();
        let sizes = tables
            .rows
            .values()
            .map(|row| &row.data)
            .chain(tables.chunks.values())
            .map(Bytes::len);
        let rows = tables.rows.len() as u64;
        let bytes = sizes.sum::<usize>() as u64;

        if tables.head.is_some() || !tables.chunks.is_empty() {
            let is_lost = tables.head.as_ref().is_none_or(|head| head.is_lost);
            expected.push(ClusterInfo {
                name: name.clone(),
                is_lost,
                disagreements: tables.head.unwrap_or_default().disagreements,
                rows,
                bytes,
            });
        }
    }

    assert_eq!(clusters[0].0.real.clusters().await?, expected);
    Ok(())
}

/// Starts members together on a database without tables, and lets them append at the same time.
pub(super) async fn race(url: &str) -> Result<()> {
    let append = async |id| {
        let mut member = Member::join(url, id).await?;
        for _ in 0..20 {
            let response = member.append(&"x".repeat(id as usize)).await?;
            // Each response has all rows before the member's own, even those for which it has waited.
            let end = response
                .rows
                .iter()
                .fold(JournalPlace::default(), |place, row| {
                    place.next(row.data.len() as u64)
                });
            assert_eq!(response.head.end, end.next(id));
        }
        anyhow::Ok(member)
    };
    let mut members = try_join_all((1..=6).map(append)).await?;
    assert_eq!(members[0].read().await?.rows.len(), 120);
    Ok(members[0].database.delete().await?)
}

#[tokio::test]
async fn postgresql_behaves_like_the_database_in_memory() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let servers = Servers::start(&programs, &["default_transaction_isolation = serializable"])?;
    race(&servers.url()).await?;
    compare(&servers.url()).await
}

#[tokio::test]
async fn members_get_hints_of_their_cluster_over_one_connection() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let mut servers = Servers::start(&programs, &[])?;
    let (mut writer, reader) = (
        Member::join(&servers.url(), 1).await?,
        Member::join(&servers.url(), 2).await?,
    );
    let mut stranger = Member {
        database: connect(&servers.url(), "other"),
        ..Member::new(&servers.url(), 3)
    };
    stranger.database.create(Bytes::new()).await?;
    stranger.read().await?;
    writer.append("a").await?;
    writer.append("b").await?;
    tokio::time::timeout(
        TIMEOUT,
        reader.database.hints().wait_for(|position| *position == 2),
    )
    .await??;
    stranger.read().await?;
    assert_eq!(*stranger.database.hints().borrow(), 0);

    drop(reader);
    writer.database.forget(2).await?;
    skip(Duration::from_secs(60)).await;
    writer.read().await?;
    servers.primary().wait_until(
        "SELECT count(*) = 1 FROM pg_stat_activity WHERE application_name ~ '^stentor test'",
    )
}

#[tokio::test]
async fn the_tables_reuse_their_space() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };

    let servers = Servers::start(&programs, &["autovacuum = off"])?;
    let mut member = Member::join(&servers.url(), 1).await?;
    let data = Bytes::from(vec![0; 20_000]);
    let mut sizes = Vec::new();

    for id in 0..4 {
        let mut place = JournalPlace::default();
        for _ in 0..300 {
            member.sequence += 1;
            let batch = RowBatch {
                digest: 0,
                data: data.clone(),
            };
            let append = Some(Append {
                server: member.server,
                batch,
                notifies_peers: false,
            });
            let exchange = Exchange {
                member: 1,
                sequence: member.sequence,
                append,
                ..Exchange::default()
            };
            place = member.database.exchange(exchange).await?.head.end;
        }

        member.database.start_snapshot(id).await?;
        member.database.write_chunk(id, 0, data.clone()).await?;
        let snapshot = JournalSnapshot {
            id,
            place,
            chunks: 1,
            summary: Bytes::new(),
        };
        assert!(member.database.publish_snapshot(snapshot).await?);

        while member.database.trim(u64::MAX).await? {}
        servers.sql("VACUUM stentor_rows, stentor_chunks")?;
        let size = servers.sql("SELECT pg_total_relation_size('stentor_rows')")?;
        sizes.push(size.parse::<u64>()?);
    }

    assert!(sizes[3] < sizes[0] * 5 / 4, "{sizes:?}");

    // Heads and heartbeats stay in their first page without any vacuum.
    assert_eq!(
        servers
            .sql("SELECT pg_relation_size('stentor_heads'), pg_relation_size('stentor_members')")?,
        "8192|8192"
    );

    let uncompressed = "SELECT pg_column_size(data) FROM stentor_rows UNION ALL SELECT pg_column_size(data) FROM stentor_chunks";
    assert_eq!(servers.sql(uncompressed)?, "20000\n20000");
    Ok(())
}

#[tokio::test]
async fn messages_notify_their_receiver_and_bypass_the_wal() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let servers = Servers::start(&programs, &["autovacuum = off"])?;
    let (sender, receiver) = (
        Member::join(&servers.url(), 1).await?,
        Member::join(&servers.url(), u64::MAX).await?,
    );
    let before = servers.sql("SELECT pg_current_wal_insert_lsn()")?;
    for _ in 0..100 {
        sender
            .database
            .send_and_receive(sender.id, [(receiver.id, vec![7; 1_000])].into())
            .await?;
        tokio::time::timeout(TIMEOUT, receiver.database.new_messages().notified()).await?;
        assert_eq!(
            receiver
                .database
                .send_and_receive(receiver.id, [].into())
                .await?,
            [vec![7; 1_000]]
        );
    }
    let written: u64 = servers
        .sql(&format!("SELECT pg_current_wal_insert_lsn() - '{before}'"))?
        .parse()?;
    assert!(written < 100 * 200, "{written} bytes");
    Ok(())
}
