//! Each module and item that 0.2.0 published. The test program compiles only if all of them still exist. The list is never regenerated.

#![allow(unused_imports, reason = "the imports are the test")]

#[rustfmt::skip]
const _: () = {
    { use metcd::{api, backup, cli, client, config, consensus, datadir, disk, etcd, etcd_snapshot, front, http, member_url, mutants,
        recovery, replica, runtime, serve, server, snapshot, state, store, telemetry, text, tls, transport, wal}; }
    #[cfg(any(feature = "fuzzing", debug_assertions))]
    { use metcd::fuzzing; }
    { use metcd::api::{ANONYMOUS, Administration, Api, AuthDone, AuthError, AuthStatus, Authenticated, Backup, BackupStatus, BuiltIn,
        CHUNK_BYTES, Caller, Changed, Changes, ClaimedUser, CommandError, Compare, CompareOp, CompareTarget, Conditions, ConflictCode,
        Consistency, Context, Credentials, Delete, DeleteNamed, DeleteRange, DeleteRangeResult, DeleteResult, Encoded, EtcdBackup,
        EtcdBackupError, Event, EventKind, FailedRequest, FolderPage, FolderQuery, GetResult, Health, Histogram, HistogramView, HistoryPage,
        HistoryQuery, IdempotencyKey, KeyAccess, KeySpan, KeyValue, Leader, Lease, LeaseGrant, LeaseGrantResult, LeaseInfo, Leases,
        LoginLifetime, MAX_KEY_BYTES, MAX_TTL, MAX_TXN_DEPTH, Member, MemberMetrics, MemberUpdate, Members, Needed, NewMember, NewPassword,
        NewToken, NewWatch, NodeStatus, Outcome, PastChange, PeerMetrics, PeerProgress, Permission, Progress, Put, PutResult, PutRole,
        PutUser, RangePage, RangeQuery, RangeStream, Request, RequestError, RevisionEvents, RevisionFilter, Role, RoleInfo, RoleNames,
        SortBy, StageTimes, Stages, Status, StreamMetrics, TimeoutCause, TokenInfo, Txn, TxnGet, TxnList, TxnOp, TxnOpBody, TxnResponse,
        TxnResult, Unavailable, UserInfo, WalShare, Watch, WatchFilter, WatchMark, WriteResult, Written, changes_each_key_once, check_key,
        check_key_size, node}; }
    { use metcd::api::node::{Node, NodeStatus}; }
    { use metcd::backup::{BackupError, Catalog, CheckName, Destination, FullName, Pace, Point, Rebuilt, Service, Target, Verification,
        Window, check_key, format_time, rebuild, scratch_directory, verify}; }
    { use metcd::cli::{CliError, main}; }
    { use metcd::client::{ByteStream, Changes, Client, ClientError, Condition, DEFAULT_ENDPOINT, DEFAULT_TIMEOUT, Deleted, GetOptions,
        HistoryOptions, KeyValue, Leader, Lease, LeaseDetail, ListOptions, Member, Members, NewMember, NewToken, Outcome, Page, PastChange,
        Problem, Put, PutOptions, Range, Role, Scan, Token, User, Waited, delete_operation, percent_encode, put_operation, watch}; }
    { use metcd::client::watch::{Event, EventKind, Message, Watch, WatchOptions}; }
    { use metcd::config::{AdvertiseConfig, AuthConfig, BackupConfig, BackupLocation, BackupUrl, Bucket, ClusterConfig, Config, ConfigError,
        DEFAULTS, EtcdConfig, Flag, FlagValue, HistoryConfig, HttpConfig, IdempotencyConfig, InitialMember, InsecurePort, LimitsConfig,
        ListenConfig, ListenUrl, Loaded, LogConfig, LogFormat, LogPeriod, LogRotation, MAX_MEMBER_ID, MAX_NAME_BYTES, NodeConfig,
        PeerCredential, PlainHttp, Problem, Provider, RaftConfig, ServerConfig, Sources, StoreBackend, StoreConfig, TlsClientConfig,
        TlsPeerConfig, TlsVersion, Ui, WalConfig, WalEngine, default_name, expand_home, find_home, load, parse_filter, parse_peer_url, show,
        template, units}; }
    { use metcd::config::units::{format_duration, format_size, parse_duration, parse_size, read_duration, read_duration_or_seconds}; }
    { use metcd::consensus::{CAUGHT_UP_ENTRIES, ConfChangeError, Consensus, Effects, Input, LogImage, LogSize, Options, PeerProgress,
        Persist, Role, StartError, View, WITNESS_MARK, is_response, log, proposals, validate}; }
    { use metcd::consensus::log::{FetchRequest, LogCache, compaction_point}; }
    { use metcd::consensus::proposals::{Gate, Proposal, Proposals}; }
    { use metcd::consensus::validate::{Implausible, LOST_LOG, check, check_role}; }
    { use metcd::datadir::{ADMIN_TOKEN, DataDir, DataDirError, FORMAT, Identity, WAY_OUT, advertised, file_system, initial_cluster_id,
        is_outdated, origin, reserve}; }
    { use metcd::datadir::advertised::{Advertised, AdvertisedInfo}; }
    { use metcd::datadir::file_system::warning; }
    { use metcd::datadir::origin::{Origin, clear_restored_open, is_restored_open, mark_restored_open}; }
    { use metcd::datadir::reserve::{BYTES, exists, keep, release}; }
    { use metcd::disk::{GradualWriter, Headroom, Locked, NewFile, Space, Unflushed, create_dir_durably, free_bytes, parent_of,
        remove_gradually, space, sync_dir, temporary_name, write_atomically}; }
    { use metcd::etcd::{Etcd, Kind, caller_of, caller_of_json, check_health, is_call, is_grpc, is_health_check, unavailable}; }
    { use metcd::etcd_snapshot::{Chunk, EtcdFile, EtcdFileError, Export, Import, KeyRecords, NoAdministrator, STORAGE_VERSION, Summary,
        bbolt, is_etcd_file}; }
    { use metcd::etcd_snapshot::bbolt::{Cursor, Database, Layout, PAGE_BYTES, Source, Writer, has_magic}; }
    { use metcd::front::{Monitoring, Service, Starting}; }
    #[cfg(any(feature = "fuzzing", debug_assertions))]
    { use metcd::fuzzing::{TARGETS, Target, run}; }
    { use metcd::member_url::{Flaw, MemberUrl, without_password}; }
    #[cfg(feature = "mutants")]
    { use metcd::mutants::{ALL, Mutant, is_on, switch}; }
    { use metcd::recovery::{REVISION_JUMP, RecoveredMember, RecoveryError, Restored, check_formats, force_new_cluster, open,
        prepare_restore, reconcile, replay, restore, restore_from_etcd}; }
    { use metcd::replica::{ApplyJob, ApplyProgress, AuthBarrier, Checkpoint, CheckpointJob, Event, Fatal, Job, LeaderError, LeaderReply,
        LeaderRequest, LogJob, NewMember, Observed, Options, Replica, SteadyClock, Verdict, admission, applier, membership, reconcile}; }
    { use metcd::replica::admission::{Admissions, Introduction, MEMBER_REMOVED, MemberTable, Peer, PeerRejection, REINCARNATED,
        SenderIdentity}; }
    { use metcd::replica::applier::{Applier, ApplyResults}; }
    { use metcd::replica::reconcile::{Reconciler, Step, Unfit, check_fitness, conf_change, sound_successor, successor_when_unreachable}; }
    { use metcd::runtime::{AppliedBatch, ApplyTimes, Backlog, BackupShared, BackupStatus, Dropped, Event, Histogram, HistogramView,
        NodeMetrics, NodeShared, Options, Phase, ProposeError, Queued, ReadGate, Reply, SharedParts, StageTimes, Stages, Threads,
        TimeoutCause, Unavailable, WalMetrics, WalShare, start}; }
    { use metcd::serve::{Acceptor, Background, BodyError, HttpService, Listener, OpenFiles, OverTls, ReadBodyError, Remote, RequestBody,
        ServeLimits, ServeStats, ServeStatsView, Slot, WriteTimeout, is_body_timeout, read_body, serve, serve_all, serve_with}; }
    { use metcd::server::{ServerError, descriptors, files, reload, run}; }
    { use metcd::server::descriptors::{raise_limit, warning}; }
    { use metcd::server::files::problems; }
    { use metcd::server::reload::request; }
    { use metcd::snapshot::{CHUNK_BYTES, MAGIC, RecordSource, SnapshotError, SnapshotMeta, SnapshotReader, SnapshotWriter, files, fill,
        install, load, open_reader, tally_file, verify, verify_file, write_file, write_file_paced, write_file_with}; }
    { use metcd::snapshot::files::{adopt, newest, path_of, remove_incomplete, remove_older}; }
    { use metcd::state::{ConfDecision, ContentTally, HistoryEntry, ImportError, LeaseChange, LiveVersions, LogPosition, Pin, ProposalId,
        Record, Retained, RowEncoder, SnapshotView, State, StateError, StateExport, StateImport, StateReader, auth, command, divergence,
        facts, folders, history, lease, level, membership_of, outcome, reader, run_length, watch}; }
    { use metcd::state::auth::{ANONYMOUS, Account, AccountChange, Accounts, AuthDone, AuthError, Credentials, Needed, Password, command,
        first_token, hash_of, hash_of_first_token, is_bcrypt, local_token_text, needs, new_secret, reader, share, token_text}; }
    { use metcd::state::auth::command::{AddBcrypt, AuthChange, AuthCommand, CallerId, ChangePassword, CreateToken, DeleteNamed, Permission,
        PermissionType, PutRole, PutUser, RoleNames}; }
    { use metcd::state::auth::needs::{BuiltIn, End, Need, Span}; }
    { use metcd::state::auth::reader::{KnownPassword, RoleInfo, TokenInfo, UserInfo}; }
    { use metcd::state::auth::share::{Consumer, MIN_SHARE, Tier}; }
    { use metcd::state::command::{Body, Command, Compact, Compare, CompareOp, CompareTarget, Conditions, Delete, DeleteRange, EntryPayload,
        Evict, FEATURE_LEVEL, HashReport, Idempotency, KeySpan, LeaseExpire, LeaseGrant, LeaseRevoke, MemberRecord, MemberRole,
        MemberUpdate, MembershipChange, Put, RevisionFilter, RevisionJump, SortBy, Stamp, Txn, TxnGet, TxnOp, TxnOpBody}; }
    { use metcd::state::divergence::HASH_REPORT_INTERVAL; }
    { use metcd::state::facts::{grows, is_internal, level, level_of_change, needs, needs_of_txn}; }
    { use metcd::state::folders::{FolderPage, FolderQuery}; }
    { use metcd::state::history::{HistoryPage, HistoryQuery, PastChange}; }
    { use metcd::state::lease::{LeaseChange, LeaseInfo}; }
    { use metcd::state::level::{FIRST, NotYet, SECOND, THIRD, admit}; }
    { use metcd::state::outcome::{AuthDone, AuthError, CommandError, CommandResult, ConflictCode, DeleteRangeResult, DeleteResult, KeyValue,
        LeaseGrantResult, Needed, PutResult, Success, TxnResponse, TxnResult}; }
    { use metcd::state::reader::{Admission, LeaseInfo, Pin, RangePage, RangeQuery, ReadError, StateReader}; }
    { use metcd::state::watch::{Changes, Encoded, Event, EventKind, RevisionEvents, WatchFilter, WatchMark, Watcher}; }
    { use metcd::store::{KeyRange, KvStore, MAX_KEY_BYTES, MemoryStore, Op, Order, Scratch, StoreError, TABLES, Table, Visitor, WriteBatch,
        check, open}; }
    { use metcd::telemetry::{ACCESS_TARGET, AUDIT_TARGET, Histogram, HistogramView, LogHandle, TelemetryError, admit_rejection, init,
        reopen_files}; }
    { use metcd::text::{BOM, Utf8Reader, from_windows_1252, read_file, to_utf8, trim}; }
    { use metcd::tls::{Authority, CaVerifier, CertError, CertFiles, ClientCertificate, Connection, Connector, Contents, Counted,
        Description, Gauge, IssueError, Issued, KeyError, PeerFiles, PeerKeyError, PeerKeys, PeerSecret, Policy, SERVER_DAYS, SecretError,
        Security, Socket, Trust, TrustError, Usable, cipher_suites, describe, describe_pem, describe_server_pem, no_server_config,
        presented_by, private_key, provider, secure, verdict_of}; }
    { use metcd::transport::{Busy, FetchError, Identity, MEMBER_REMOVED, Peer, PeerEvents, PeerMetrics, PeerRejection, PeerServer,
        PeerService, SenderIdentity, SnapshotSource, StreamMetrics, Transport, TransportLimits, WireError, with_sources}; }
    { use metcd::wal::{LogStart, Recovered, Wal, WalBatch, WalError, WalStats, check, inspect, memory, open, open_sled_with_journal}; }
    { use metcd::wal::inspect::{DurabilityFacts, Facts, Inspected, inspect}; }
    { use metcd::wal::memory::{Disk, FaultAt, MemoryWal, open}; }
};
