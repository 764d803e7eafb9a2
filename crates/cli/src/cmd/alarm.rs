use stentor_client::raw::Client;
use stentor_proto::etcdserverpb::alarm_request::AlarmAction;
use stentor_proto::etcdserverpb::{AlarmRequest, AlarmResponse, AlarmType};

use crate::failure::{Failure, Result};
use crate::print::{Format, show};
use crate::session::Session;

/// List and disarm alarms, such as a full disk or corrupt data
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the alarms
    #[command(alias = "ls")]
    List {
        #[arg(hide = true)]
        none: Vec<String>,
    },
    /// Disarm all alarms
    Disarm {
        #[arg(hide = true)]
        none: Vec<String>,
    },
}

/// Requests the alarms of all members.
pub(crate) async fn list(client: &Client) -> stentor_client::raw::Result<AlarmResponse> {
    client.call(AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() }).await
}

impl Command {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse(Format::Table)?;
        let (name, none) = match &self {
            Command::List { none } => ("list", none),
            Command::Disarm { none } => ("disarm", none),
        };
        if !none.is_empty() {
            return Err(Failure::args(format!("alarm {name} command accepts no arguments")));
        }
        let client = session.connect().await?;
        let response = match self {
            Command::List { .. } => list(&client).await?,
            Command::Disarm { .. } => disarm_all(&client).await?,
        };
        show(session.printer.alarms(&response))
    }
}

/// Disarms the alarms one by one and returns those disarmed.
async fn disarm_all(client: &Client) -> Result<AlarmResponse> {
    let mut disarmed = AlarmResponse::default();
    for alarm in list(client).await?.alarms {
        if alarm.alarm == i32::from(AlarmType::None) {
            continue;
        }
        let request =
            AlarmRequest { action: AlarmAction::Deactivate.into(), member_id: alarm.member_id, alarm: alarm.alarm };
        disarmed.alarms.extend(client.call(request).await?.alarms);
    }
    Ok(disarmed)
}
