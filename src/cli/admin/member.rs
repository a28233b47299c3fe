//! `member …` and `leader …`.

use clap::{Args, Subcommand};
use metcd_client::v1::AddedMember;
use metcd_client::{ClientError, Leader, Member, MemberDetail, Membership, NewMember, UpdateMember, peer_spelled_out, spelled_out};
use serde_json::{Value, json};

use crate::cli::client::{Session, advice};
use crate::cli::error::Message;
use crate::cli::io::output::{self, Format, Table};
use crate::cli::{CliError, print};

/// `metcd member …`
#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the members.
    #[command(after_help = "Example:\n  metcd member list --output table")]
    List,
    /// Add a member. It joins as a learner and is promoted automatically.
    Add(AddArgs),
    /// Remove a member permanently. Its ID cannot be reused.
    Remove(RemoveArgs),
    /// Promote a learner to a voter.
    #[command(after_help = "Example:\n  metcd member promote 4")]
    Promote {
        /// Member ID.
        id: u64,
    },
    /// Change a member's address or name.
    Update(UpdateArgs),
    /// Replace a member. The new member catches up before the old member is removed.
    Replace(ReplaceArgs),
}

/// `metcd leader …`
#[derive(Debug, Subcommand)]
pub(crate) enum LeaderCommand {
    /// Print the ID of the leader.
    #[command(after_help = "Example:\n  metcd leader show")]
    Show,
    /// Transfer leadership to a member.
    #[command(after_help = "Example:\n  metcd leader transfer 2")]
    Transfer {
        /// ID of the new leader.
        id: u64,
    },
}

/// `metcd member add`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd member add http://127.0.0.1:6380\n  metcd member add http://127.0.0.1:6380 --id 4 --name node4 --learner\n\n\
                  The command prints how to start the new member. A member that starts with --join does not need this command."
)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    address: Address,
    /// ID of the new member [default: assigned by the cluster].
    #[arg(long)]
    id: Option<u64>,
    #[command(flatten)]
    described: Described,
    /// Keep the member a learner, which replicates all data but does not vote.
    #[arg(long)]
    learner: bool,
}

/// Peer URL of a new member, as a positional argument or as a flag.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Address {
    /// Peer URL of the new member.
    #[arg(value_name = "PEER_URL")]
    positional: Option<String>,
    /// Alternative to PEER_URL.
    #[arg(long = "peer-url", value_name = "URL")]
    flag: Option<String>,
}

impl Address {
    fn url(&self) -> &str {
        // The argument group guarantees that one is set.
        self.positional.as_deref().or(self.flag.as_deref()).unwrap_or_default()
    }
}

#[derive(Debug, Args)]
struct Described {
    /// Client URL of the member.
    #[arg(long, value_name = "URL")]
    client_url: Option<String>,
    /// Name of the member.
    #[arg(long)]
    name: Option<String>,
}

/// `metcd member remove`
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  metcd member remove 3")]
pub(crate) struct RemoveArgs {
    /// Member ID.
    id: u64,
    /// Remove even if the remaining members have no healthy quorum.
    #[arg(long)]
    force: bool,
}

/// `metcd member update`
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  metcd member update 3 --peer-url http://10.0.0.3:3380\n  metcd member update 3 --name alpha")]
pub(crate) struct UpdateArgs {
    /// Member ID.
    id: u64,
    /// Peer URL of the member.
    #[arg(long, value_name = "URL")]
    peer_url: Option<String>,
    #[command(flatten)]
    described: Described,
}

/// `metcd member replace`
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  metcd member replace 2 http://127.0.0.1:6380 --id 4")]
// clap would list the required argument group first.
#[command(override_usage = "metcd member replace [OPTIONS] <REMOVE> <PEER_URL|--peer-url <URL>>")]
pub(crate) struct ReplaceArgs {
    /// ID of the member to remove.
    remove: u64,
    #[command(flatten)]
    address: Address,
    /// ID of the new member [default: assigned by the cluster].
    #[arg(long)]
    id: Option<u64>,
    #[command(flatten)]
    described: Described,
}

/// Adds a missing scheme. The server validates the URL.
fn peer_url(typed: &str) -> String {
    peer_spelled_out(typed).unwrap_or_else(|| typed.to_owned())
}

fn client_url(typed: &str) -> String {
    match spelled_out(typed).as_slice() {
        [url] => url.clone(),
        _ => typed.to_owned(),
    }
}

fn new_member(id: Option<u64>, address: &str, described: &Described, learner: bool) -> NewMember {
    NewMember {
        id,
        peer_url: peer_url(address),
        client_url: described.client_url.as_deref().map(client_url),
        name: described.name.clone(),
        role: learner.then_some("learner"),
    }
}

pub(crate) async fn run(session: &Session, command: &MemberCommand) -> Result<(), CliError> {
    let client = &session.client;
    match command {
        MemberCommand::List => list(session, &client.membership().await?),
        MemberCommand::Add(args) => {
            let member = new_member(args.id, args.address.url(), &args.described, args.learner);
            let (added, is_new) = client.add_member_as::<AddedMember>(&member).await.map_err(change_failed)?;
            let what = if is_new { "added" } else { "already exists with this peer URL" };
            if let Format::Json = session.format {
                return output::json(&added);
            }
            show(session, what, &added.member)?;
            if let Some(command) = &added.command {
                output::hint(&format!("start the new member with: {command}"));
            }
            Ok(())
        }
        MemberCommand::Remove(args) => {
            client.remove_member(args.id, args.force).await.map_err(change_failed)?;
            let json = json!({"id": args.id, "removed": true});
            let line = format!("member {} removed", args.id);
            session.show(&json, &line, [("ID", &args.id), ("REMOVED", &true)])
        }
        MemberCommand::Promote { id } => show(session, "promoted", &client.promote_member(*id).await.map_err(change_failed)?),
        MemberCommand::Update(args) => {
            let mut update = UpdateMember::default();
            update.peer_url = args.peer_url.as_deref().map(peer_url);
            update.client_url = args.described.client_url.as_deref().map(client_url);
            update.name.clone_from(&args.described.name);
            if update == UpdateMember::default() {
                return Err(CliError::usage(
                    "nothing to update: specify at least one of --peer-url, --client-url and --name",
                ));
            }
            let updated = client.update_member(args.id, &update).await;
            show(session, "updated", &updated.map_err(change_failed)?)
        }
        MemberCommand::Replace(args) => {
            let add = new_member(args.id, args.address.url(), &args.described, false);
            let (member, done) = client.replace_member(args.remove, &add).await.map_err(change_failed)?;
            let what = if done {
                "has replaced the old member".to_owned()
            } else {
                format!("is catching up: follow the replacement with `metcd member list{}`", session.flags)
            };
            show(session, &what, &member)
        }
    }
}

/// Adds the remedy for quorum loss, which operators often try to repair with a membership change.
fn change_failed(error: ClientError) -> CliError {
    let is_unavailable =
        matches!(error, ClientError::Deadline { .. }) || error.problem().is_some_and(|problem| matches!(problem.status, 503 | 504));
    let error = CliError::from(error);
    if !is_unavailable {
        return error;
    }
    let metcd = advice::metcd();
    let recovery = Message::of_commands([
        format!(
            "If a majority is permanently lost, find the surviving data member with the highest applied index in `{metcd} status \
             --serializable`,"
        ),
        "stop all members, and on that member, run `metcd recover --force-new-cluster --data-dir DIR`".to_owned(),
    ]);
    error
        .message()
        .then(".", "This change cannot be made without a quorum")
        .then(".", recovery)
        .into()
}

fn show(session: &Session, what: &str, member: &Member) -> Result<(), CliError> {
    match session.format {
        Format::Json => output::json(member),
        Format::Plain => print(&format!("member {} {what}\n", member.id)),
        Format::Table => table(None, [(member.clone(), false)]),
    }
}

fn list(session: &Session, members: &Membership) -> Result<(), CliError> {
    match session.format {
        Format::Json => {
            let listed = Vec::from_iter(members.members.iter().map(without_unknowns));
            output::json(&json!({"cluster_id": members.cluster_id, "leader": members.leader, "members": listed}))
        }
        Format::Plain | Format::Table => {
            let rows = members.members.iter().map(|member| (member.clone().into(), member.witness));
            table(members.leader, rows)
        }
    }
}

/// Omits an unknown health, as in the output of the other commands.
fn without_unknowns(member: &MemberDetail) -> Value {
    let mut json = json!(member);
    if let Value::Object(fields) = &mut json {
        fields.retain(|_, value| !value.is_null());
    }
    json
}

/// Prints members. The flag marks a witness.
fn table(leader: Option<u64>, members: impl IntoIterator<Item = (Member, bool)>) -> Result<(), CliError> {
    let mut table = Table::new(&["ID", "NAME", "ROLE", "HEALTHY", "CLIENT", "PEER"]);
    for (member, is_witness) in members {
        let role = match &member.wanted_role {
            Some(wanted) => format!("{}, becoming {wanted}", member.role),
            None if Some(member.id) == leader => format!("{}, leader", member.role),
            None => member.role.clone(),
        };
        let role = if is_witness { format!("{role}, witness") } else { role };
        let healthy = match member.healthy {
            Some(true) => "yes",
            Some(false) => "NO",
            None => "?",
        };
        let or_dash = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
        table.row([
            member.id.to_string(),
            or_dash(&member.name),
            role,
            healthy.to_owned(),
            or_dash(&member.client_url),
            or_dash(&member.peer_url),
        ]);
    }
    table.print()
}

pub(crate) async fn leader(session: &Session, command: &LeaderCommand) -> Result<(), CliError> {
    let leader = match command {
        LeaderCommand::Show => session.client.leader().await?,
        LeaderCommand::Transfer { id } => session.client.transfer_leader(*id).await.map_err(change_failed)?,
    };
    let Leader { id, term, client_url } = &leader;
    let url = client_url.as_deref().unwrap_or("-");
    session.show(&leader, &id.to_string(), [("ID", id), ("TERM", term), ("CLIENT", &url)])
}
