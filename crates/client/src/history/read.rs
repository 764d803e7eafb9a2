use stentor_proto::historypb::{
    self, ChangesRequest, DiffRequest, RangeAtRequest, VersionsRequest,
};

use crate::history::calls::Calls;
use crate::history::version::without_key;
use crate::history::{Difference, History, Moment, Scan, Stamp, Version};
use crate::{Error, ErrorKind, IntoBytes, KeyRange, Result, Revision};

impl History {
    /// Returns the revision of a moment, and the time at which that revision was made. Pass the result to several
    /// reads to make them consistent with each other.
    ///
    /// # Errors
    /// Returns the errors of [`History`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn resolve(&self, moment: impl Into<Moment>) -> Result<Stamp> {
        Stamp::read(
            Calls::new(&self.client)
                .resolve(Some(moment.into()))
                .await?
                .at,
        )
    }

    /// Returns the oldest revision that can be read. It may differ between members.
    ///
    /// # Errors
    /// Returns the errors of [`History`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request, which has no side effects.
    pub async fn oldest(&self) -> Result<Stamp> {
        Stamp::read(Calls::new(&self.client).resolve(None).await?.oldest)
    }

    /// Reads the kept versions of a key, newest first, including its deletions.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// for version in client.history().versions("/app/db").read_all().await? {
    ///     println!("{:?} wrote {:?} at {:?}", version.user, version.kv.value_str(), version.time);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn versions(&self, key: impl IntoBytes) -> Scan<Version> {
        let mut calls = Calls::new(&self.client);
        let key = key.into_bytes();
        Scan::new(move |keys_only, output| async move {
            let namespace = calls.client.namespace.clone();
            let mut request = VersionsRequest {
                key: namespace.key(key)?,
                keys_only,
                ..VersionsRequest::default()
            };
            loop {
                let page = calls.page(&request).await?;
                let versions =
                    read_each(page.versions, |version| Version::read(version, &namespace))?;
                let last = versions.last().map(|version| version.kv.mod_revision());
                output.send(versions).await?;
                match last {
                    _ if !page.more => return Ok(()),
                    Some(last) => request.before_revision = last.get(),
                    None => {
                        return Err(Error::with(
                            ErrorKind::Protocol,
                            "an empty page that is not the last one",
                        ));
                    }
                }
            }
        })
    }

    /// Reads the kept changes of a range that were made after a revision, newest first. Pass [`Revision::ZERO`] for all
    /// of them, and ask [`oldest`](Self::oldest) how far back they go.
    pub fn changes(&self, range: KeyRange, after: Revision) -> Scan<Version> {
        let mut calls = Calls::new(&self.client);
        Scan::new(move |keys_only, output| async move {
            let namespace = calls.client.namespace.clone();
            let (key, range_end) = namespace.to_wire(range.covering())?;
            let mut request = ChangesRequest {
                key,
                range_end,
                keys_only,
                prev_kv: !keys_only,
                newest_first: true,
                ..Default::default()
            };
            let read = |change: historypb::Change| {
                let version = Version::read(change.version.ok_or_else(without_key)?, &namespace)?;
                Ok(Version {
                    previous: change.prev_kv.map(|pair| namespace.pair(pair)),
                    ..version
                })
            };
            loop {
                let page = calls.page(&request).await?;
                let mut changes = read_each(page.changes, read)?;
                changes.retain(|version| {
                    version.kv.mod_revision() > after && range.contains(version.kv.key())
                });
                output.send(changes).await?;
                match page.next {
                    _ if !page.more => return Ok(()),
                    Some(next) if next.revision <= after.get() => return Ok(()),
                    Some(next) => request.start = Some(next),
                    None => {
                        return Err(Error::with(
                            ErrorKind::Protocol,
                            "a page without a position",
                        ));
                    }
                }
            }
        })
    }

    /// Reads the keys of a range as they were at a moment, in key order.
    pub fn list(&self, range: KeyRange, at: impl Into<Moment>) -> Scan<Version> {
        let mut calls = Calls::new(&self.client);
        let mut at = at.into();
        Scan::new(move |keys_only, output| async move {
            let namespace = calls.client.namespace.clone();
            for part in range.parts() {
                let (key, range_end) = namespace.to_wire(&part)?;
                let mut request = RangeAtRequest {
                    key,
                    range_end,
                    keys_only,
                    ..RangeAtRequest::default()
                };
                loop {
                    request.at = Some(at.to_wire());
                    let page = calls.page(&request).await?;
                    at = Stamp::read(page.at)?.into();
                    output
                        .send(read_each(page.versions, |version| {
                            Version::read(version, &namespace)
                        })?)
                        .await?;
                    if page.next_key.is_empty() {
                        break;
                    }
                    request.key = page.next_key;
                }
            }
            Ok(())
        })
    }

    /// Reads the keys of a range whose value or lease differs between two moments, in key order. `to` may be earlier
    /// than `from`. A key that was changed and then changed back is left out; [`changes`](Self::changes) reports every
    /// change.
    pub fn diff(
        &self,
        range: KeyRange,
        from: impl Into<Moment>,
        to: impl Into<Moment>,
    ) -> Scan<Difference> {
        let mut calls = Calls::new(&self.client);
        let mut from = from.into();
        let mut to = to.into();
        Scan::new(move |keys_only, output| async move {
            let namespace = calls.client.namespace.clone();
            for part in range.parts() {
                let (key, range_end) = namespace.to_wire(&part)?;
                let mut request = DiffRequest {
                    key,
                    range_end,
                    keys_only,
                    ..DiffRequest::default()
                };
                loop {
                    request.from = Some(from.to_wire());
                    request.to = Some(to.to_wire());
                    let page = calls.page(&request).await?;
                    from = Stamp::read(page.from)?.into();
                    to = Stamp::read(page.to)?.into();
                    output
                        .send(read_each(page.differences, |item| {
                            Difference::read(item, &namespace)
                        })?)
                        .await?;
                    if page.next_key.is_empty() {
                        break;
                    }
                    request.key = page.next_key;
                }
            }
            Ok(())
        })
    }
}

fn read_each<M, T>(messages: Vec<M>, read: impl Fn(M) -> Result<T>) -> Result<Vec<T>> {
    messages.into_iter().map(read).collect()
}
