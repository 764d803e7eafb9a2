//! Formats responses about members.

use prost::Message as _;
use serde::Serialize;
use stentor_proto::etcdserverpb::{Member, MemberAddResponse, MemberListResponse, ResponseHeader};

use super::fields::Fields;
use super::{Format, Printer, line};
use crate::json;

/// A change of the members.
#[derive(Debug)]
pub(crate) struct MemberChange {
    /// Past tense of the operation, up to the word "cluster": `updated in`.
    pub(crate) done: &'static str,
    pub(crate) id: u64,
    /// The new member, if the response contains one.
    pub(crate) added: Option<Member>,
    /// The members after the change.
    pub(crate) members: MemberListResponse,
}

impl Printer {
    pub(crate) fn members(&self, r: &MemberListResponse) -> Vec<u8> {
        match self.format {
            Format::Json => self.members_json(None, r).into(),
            Format::Fields => self.fields(|f| {
                f.header(r.header);
                for member in &r.members {
                    member_fields(member, f);
                }
            }),
            Format::Protobuf => r.encode_to_vec(),
            Format::Simple | Format::Table => {
                let columns = [
                    "ID",
                    "Status",
                    "Name",
                    "Peer Addrs",
                    "Client Addrs",
                    "Is Learner",
                ];
                self.rows(&columns, r.members.iter().map(member_cells))
            }
        }
    }

    pub(crate) fn member_change(&self, change: &MemberChange) -> Vec<u8> {
        let MemberChange {
            done,
            id,
            added,
            members,
        } = change;
        match (self.format, added) {
            (Format::Simple, _) => {
                let cluster = members.header.unwrap_or_default().cluster_id;
                line(format_args!("Member {id:16x} {done} cluster {cluster:16x}"))
            }
            (Format::Json, _) => self.members_json(added.clone(), members).into(),
            (Format::Protobuf, Some(_)) => {
                let MemberListResponse { header, members } = members.clone();
                MemberAddResponse {
                    header,
                    member: added.clone(),
                    members,
                }
                .encode_to_vec()
            }
            // Other changes are formatted like a list of members.
            (Format::Protobuf, None) | (Format::Fields | Format::Table, _) => self.members(members),
        }
    }

    fn members_json(&self, member: Option<Member>, r: &MemberListResponse) -> String {
        let MemberListResponse { header, members } = r.clone();
        let header = header.unwrap_or_default();
        if !self.hex {
            return json::line(MemberAddResponse {
                header: Some(header),
                member,
                members,
            });
        }
        let header = HexHeader {
            cluster_id: format!("{:x}", header.cluster_id),
            member_id: format!("{:x}", header.member_id),
            rest: ResponseHeader {
                cluster_id: 0,
                member_id: 0,
                ..header
            },
        };
        let hex = |member: Member| HexMember {
            id: format!("{:x}", member.id),
            rest: Member { id: 0, ..member },
        };
        json::line(HexMembers {
            header,
            member: member.map(hex),
            members: members.into_iter().map(hex).collect(),
        })
    }
}

/// The JSON for `--hex`. Its ids are strings, and those in each `rest` are zero, so that they are omitted.
#[derive(Serialize)]
struct HexMembers {
    header: HexHeader,
    #[serde(skip_serializing_if = "json::is_empty")]
    member: Option<HexMember>,
    #[serde(skip_serializing_if = "json::is_empty")]
    members: Vec<HexMember>,
}

#[derive(Serialize)]
struct HexHeader {
    cluster_id: String,
    member_id: String,
    #[serde(flatten)]
    rest: ResponseHeader,
}

#[derive(PartialEq, Serialize)]
struct HexMember {
    #[serde(rename = "ID")]
    id: String,
    #[serde(flatten)]
    rest: Member,
}

fn member_cells(m: &Member) -> Vec<String> {
    // A member has no name until its first start.
    let status = if m.name.is_empty() {
        "unstarted"
    } else {
        "started"
    };
    vec![
        format!("{:x}", m.id),
        status.to_owned(),
        m.name.clone(),
        m.peer_ur_ls.join(","),
        m.client_ur_ls.join(","),
        m.is_learner.to_string(),
    ]
}

fn member_fields(m: &Member, f: &mut Fields) {
    f.id("ID", m.id);
    f.quoted("Name", &m.name);
    m.peer_ur_ls.iter().for_each(|u| f.quoted("PeerURL", u));
    m.client_ur_ls.iter().for_each(|u| f.quoted("ClientURL", u));
    f.field("IsLearner", m.is_learner);
    f.blank();
}
