//! Each module and item that a release published. The test program compiles only if all of them still exist. The lists are never regenerated.

#![allow(unused_imports, reason = "the imports are the test")]

// 0.2.0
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

// 0.3.0
#[rustfmt::skip]
const _: () = {
    { use metcd::{api, backup, cli, client, config, consensus, datadir, disk, etcd, etcd_snapshot, front, http, listener, member_url,
        mutants, recovery, replica, replication, runtime, serve, server, snapshot, socket_url, state, storage, store, telemetry, testing,
        text, tls, transport, wal}; }
    { use metcd::testing::{mutants, random}; }
    { use metcd::testing::random::{Random}; }
    { use metcd::api::{etcd, http, operations, router}; }
    { use metcd::api::etcd::{Etcd, Kind, caller_of, caller_of_json, check_health, check_health_of, is_call, is_grpc, is_health_check,
        unavailable}; }
    { use metcd::api::operations::{ANONYMOUS, Acquired, Administration, Amount, Api, AuthDone, AuthError, AuthStatus, Authenticated,
        Backup, BackupStatus, BuiltIn, CHUNK_BYTES, Caller, Changed, Changes, Claim, ClaimedUser, CommandError, Compare, CompareOp,
        CompareTarget, Conditions, ConflictCode, Consistency, Context, Credentials, Delete, DeleteNamed, DeleteRange, DeleteRangeResult,
        DeleteResult, Dialect, Encoded, EntryId, EtcdBackup, EtcdBackupError, Event, EventKind, FEATURE_LEVEL, FailedRequest, Fence,
        FolderPage, FolderQuery, GetResult, Health, Histogram, HistogramView, HistoryPage, HistoryQuery, IdempotencyKey, KeyAccess,
        KeySpan, KeyValue, Leader, Lease, LeaseGrant, LeaseGrantResult, LeaseInfo, Leases, Load, Lock, LockError, LockPage, LoginLifetime,
        MAX_KEY_BYTES, MAX_TTL, MAX_TXN_DEPTH, Member, MemberMetrics, MemberUpdate, Members, Needed, NewMember, NewPassword, NewToken,
        NewWatch, NodeStatus, Outcome, PastChange, PeerMetrics, PeerProgress, Permission, Progress, Put, PutResult, PutRole, PutUser,
        Queue, QuotaReport, RangePage, RangeQuery, RangeStream, Request, RequestError, RevisionEvents, RevisionFilter, Role, RoleInfo,
        RoleNames, Sample, SetQuota, SortBy, StageTimes, Stages, Status, StreamMetrics, Tenure, TimeoutCause, TokenInfo, Top, Txn, TxnGet,
        TxnList, TxnOp, TxnOpBody, TxnResponse, TxnResult, Unavailable, Usage, UsageEntry, UsageQuery, UserInfo, WalShare, Watch,
        WatchFilter, WatchMark, WriteResult, Written, changes_each_key_once, check_key, check_key_size, node}; }
    { use metcd::api::operations::node::{Node, NodeStatus}; }
    { use metcd::api::router::{Monitoring, Service, Starting, Waiting}; }
    { use metcd::backup::{BackupError, Catalog, CheckName, Destination, FullName, Pace, Point, Rebuilt, Service, Target, Verification,
        Window, check_key, format_time, rebuild, scratch_directory, verify}; }
    { use metcd::cli::{CliError, main}; }
    { use metcd::config::{AsEtcd, BackupLocation, BackupUrl, Bucket, ConfigError, DEFAULTS, Flag, FlagValue, GeneratedCertificate,
        InitialMember, InsecurePort, ListenUrl, Loaded, LogFormat, LogPeriod, LogRotation, MAX_NAME_BYTES, PeerCredential, PeersWithoutCa,
        PlainHttp, Problem, Provider, Sources, StoreBackend, TlsVersion, TokenLifetime, Ui, WalEngine, default_name, etcd_flag_problems,
        expand_home, find_home, load, load_as_etcd, parse_etcd_peer_url, parse_filter, parse_peer_url, show, template, units}; }
    { use metcd::config::units::{format_duration, format_size, parse_duration, parse_size, read_duration, read_duration_or_seconds}; }
    { use metcd::datadir::{ADMIN_TOKEN, DataDir, DataDirError, FORMAT, Identity, WAY_OUT, advertised, etcd, file_system,
        initial_cluster_id, is_outdated, names, origin, reserve, unbound}; }
    { use metcd::datadir::advertised::{Advertised, AdvertisedInfo}; }
    { use metcd::datadir::etcd::{Marker, Reverted, files_of_etcd, is_converting, is_owned_by_etcd, keep_files_of_etcd, obstacle,
        unused_name}; }
    { use metcd::datadir::file_system::{warning}; }
    { use metcd::datadir::names::{BACKUP_SCRATCH, locate}; }
    { use metcd::datadir::origin::{CLAIM_NAME, Claim, EtcdPast, Founding, Origin, clear_restored_open, is_restored_open,
        mark_restored_open}; }
    { use metcd::datadir::reserve::{BYTES, exists, keep, release}; }
    { use metcd::datadir::unbound::{Ballot, Proposal, RestoredState, Unbound, Votes, empty}; }
    { use metcd::listener::{Acceptor, Background, BodyError, HttpService, Listener, Listening, LocalListener, OpenFiles, OverTls,
        ReadBodyError, Remote, RequestBody, ServeLimits, ServeStats, ServeStatsView, Slot, SocketFile, WriteTimeout, bind_dual_stack,
        is_body_timeout, read_body, serve, serve_all, serve_with}; }
    { use metcd::recovery::{REVISION_JUMP, RecoveredMember, RecoveryError, Restored, RevertOptions, RevertedCluster, check_formats,
        convert, create, digest_of_restored, find_data_of_etcd, force_new_cluster, has_log_of_etcd, keep_only_member, open, peer_url_of,
        prepare_restore, random_cluster_id, reconcile, replay, restore, restore_from_etcd, revert, revert_unbound}; }
    { use metcd::replication::{consensus, raft_loop, replica, transport}; }
    { use metcd::replication::consensus::{CAUGHT_UP_ENTRIES, ConfChangeError, Consensus, Effects, Input, LogImage, LogSize, Options,
        PeerProgress, Persist, Role, StartError, View, WITNESS_MARK, is_response, log, proposals, validate}; }
    { use metcd::replication::consensus::log::{FetchRequest, LogCache, compaction_point}; }
    { use metcd::replication::consensus::proposals::{Gate, Proposal, Proposals}; }
    { use metcd::replication::consensus::validate::{Implausible, LOST_LOG, check, check_role}; }
    { use metcd::replication::raft_loop::{AppliedBatch, ApplyTimes, Backlog, BackupShared, BackupStatus, Dropped, Event, Histogram,
        HistogramView, Link, NodeMetrics, NodeShared, Options, Phase, Predecessor, ProposeError, Queued, ReadGate, Reply, SharedParts,
        StageTimes, Stages, Threads, TimeoutCause, Unavailable, WalMetrics, WalShare, start}; }
    { use metcd::replication::replica::{ApplyJob, ApplyProgress, AuthBarrier, Checkpoint, CheckpointJob, Event, Fatal, Job, LeaderError,
        LeaderReply, LeaderRequest, LogJob, NewMember, Observed, Options, Replica, SteadyClock, Verdict, admission, applier, membership,
        reconcile}; }
    { use metcd::replication::replica::admission::{Admissions, Introduction, MEMBER_REMOVED, MemberTable, Peer, PeerRejection,
        REINCARNATED, SenderIdentity}; }
    { use metcd::replication::replica::applier::{Applier, ApplyResults}; }
    { use metcd::replication::replica::reconcile::{Reconciler, Step, Unfit, check_fitness, check_learner, conf_change, sound_successor,
        successor_when_unreachable}; }
    { use metcd::replication::transport::{Busy, FetchError, FirstStartServer, FirstStartService, Identity, MEMBER_REMOVED, NO_CLUSTER,
        Peer, PeerEvents, PeerMetrics, PeerRejection, PeerServer, PeerService, SenderIdentity, SnapshotSource, StreamMetrics, Transport,
        TransportLimits, WireError, sizes, with_sources}; }
    { use metcd::replication::transport::sizes::{MAX_BODY_BYTES, level_for_command, level_for_forwarded}; }
    { use metcd::server::{ServerError, descriptors, files, reload, run}; }
    { use metcd::server::descriptors::{raise_limit, warning}; }
    { use metcd::server::files::{certificate_warnings, problems}; }
    { use metcd::server::reload::{request}; }
    { use metcd::snapshot::{CHUNK_BYTES, MAGIC, RecordSource, SnapshotError, SnapshotMeta, SnapshotReader, SnapshotWriter, consume, etcd,
        files, fill, install, load, open_for, open_reader, set_identity, tally_file, verify, verify_file, write_file, write_file_paced,
        write_file_with}; }
    { use metcd::snapshot::etcd::{Bootstrap, Chunk, Directory, EtcdFile, EtcdFileError, EtcdMember, Export, Import, KeyRecords,
        NoAdministrator, Position, STORAGE_VERSION, Summary, Survey, bbolt, is_etcd_file, log_files}; }
    { use metcd::snapshot::etcd::bbolt::{Cursor, Database, Layout, PAGE_BYTES, Source, Writer, has_magic}; }
    { use metcd::snapshot::files::{adopt, installed_bytes, newest, path_of, remove, remove_incomplete, remove_older}; }
    { use metcd::state::{ConfDecision, ContentTally, HistoryEntry, ImportError, LeaseChange, LiveVersions, LogPosition, Pin, ProposalId,
        Record, Retained, RowEncoder, SnapshotView, State, StateError, StateExport, StateImport, StateReader, auth, command, compression,
        divergence, facts, folders, history, lease, level, membership_of, outcome, quota, reader, run_length, usage, watch, work}; }
    { use metcd::state::auth::{ANONYMOUS, Account, AccountChange, Accounts, AuthDone, AuthError, Credentials, Needed, Password, command,
        first_token, hash_of, hash_of_first_token, is_bcrypt, local_token_text, needs, new_secret, reader, share, token_text}; }
    { use metcd::state::auth::reader::{KnownPassword, RoleInfo, TokenInfo, UserInfo}; }
    { use metcd::state::auth::share::{Consumer, MIN_SHARE, Tier}; }
    { use metcd::state::watch::{Changes, Encoded, Event, EventKind, RevisionEvents, WatchFilter, WatchMark, Watcher}; }
    { use metcd::storage::{disk, store, wal}; }
    { use metcd::storage::disk::{GradualWriter, Headroom, Locked, NewFile, Space, Unflushed, create_dir_durably, ensure_space, free_bytes,
        parent_of, remove_gradually, space, sync_dir, temporary_name, write_atomically}; }
    { use metcd::storage::store::{KeyRange, KvStore, MAX_KEY_BYTES, MemoryStore, Op, Order, Scratch, StoreError, TABLES, Table, Visitor,
        WriteBatch, check, open}; }
    { use metcd::storage::wal::{LogStart, Recovered, Wal, WalBatch, WalError, WalStats, check, inspect, memory, open,
        open_sled_with_journal}; }
    { use metcd::storage::wal::inspect::{DurabilityFacts, Facts, Inspected, inspect}; }
    { use metcd::storage::wal::memory::{Disk, FaultAt, MemoryWal, open}; }
    { use metcd::telemetry::{ACCESS_TARGET, AUDIT_TARGET, Histogram, HistogramView, LogHandle, Progress, TelemetryError, admit_rejection,
        init, print_progress_with, reopen_files, writes_to_stderr}; }
    { use metcd::tls::{Authority, CaVerifier, CertError, CertFiles, ClientCertificate, Connection, Connector, Contents, Counted,
        Description, Gauge, IssueError, Issued, KeyError, PeerFiles, PeerKeyError, PeerKeys, PeerSecret, Policy, RevocationError,
        SERVER_DAYS, SecretError, Security, Socket, Trust, TrustError, Usable, Verification, cipher_suites, describe, describe_ca_pem,
        describe_pem, describe_server_pem, expired_lists, no_server_config, presented_by, private_key, provider, secure, self_signed,
        verdict_of}; }
    { use metcd::api::{ANONYMOUS, Acquired, Administration, Amount, Api, AuthDone, AuthError, AuthStatus, Authenticated, Backup,
        BackupStatus, BuiltIn, CHUNK_BYTES, Caller, Changed, Changes, Claim, ClaimedUser, CommandError, Compare, CompareOp, CompareTarget,
        Conditions, ConflictCode, Consistency, Context, Credentials, Delete, DeleteNamed, DeleteRange, DeleteRangeResult, DeleteResult,
        Dialect, Encoded, EntryId, EtcdBackup, EtcdBackupError, Event, EventKind, FEATURE_LEVEL, FailedRequest, Fence, FolderPage,
        FolderQuery, GetResult, Health, Histogram, HistogramView, HistoryPage, HistoryQuery, IdempotencyKey, KeyAccess, KeySpan, KeyValue,
        Leader, Lease, LeaseGrant, LeaseGrantResult, LeaseInfo, Leases, Load, Lock, LockError, LockPage, LoginLifetime, MAX_KEY_BYTES,
        MAX_TTL, MAX_TXN_DEPTH, Member, MemberMetrics, MemberUpdate, Members, Needed, NewMember, NewPassword, NewToken, NewWatch,
        NodeStatus, Outcome, PastChange, PeerMetrics, PeerProgress, Permission, Progress, Put, PutResult, PutRole, PutUser, Queue,
        QuotaReport, RangePage, RangeQuery, RangeStream, Request, RequestError, RevisionEvents, RevisionFilter, Role, RoleInfo, RoleNames,
        Sample, SetQuota, SortBy, StageTimes, Stages, Status, StreamMetrics, Tenure, TimeoutCause, TokenInfo, Top, Txn, TxnGet, TxnList,
        TxnOp, TxnOpBody, TxnResponse, TxnResult, Unavailable, Usage, UsageEntry, UsageQuery, UserInfo, WalShare, Watch, WatchFilter,
        WatchMark, WriteResult, Written, changes_each_key_once, check_key, check_key_size, node}; }
    { use metcd::api::node::{Node, NodeStatus}; }
    { use metcd_client::{ByteStream, Changes, Client, ClientError, Compare, CompareOp, Condition, DEFAULT_ENDPOINT, DEFAULT_TIMEOUT,
        Deleted, GetOptions, Health, HistoryOptions, KeyValue, Keys, Leader, Lease, LeaseDetail, ListOptions, LocalCopy, Lock, LockError,
        Member, Members, NO_PROBLEM, NewMember, NewToken, Observer, Op, OpResponse, Outcome, Page, PastChange, Problem, Put, PutOptions,
        RaftRole, Range, Role, Scan, Status, StoreStatus, Token, Trust, TrustError, Txn, TxnResponse, User, Waited, delete_operation,
        etcd_spelled_out, member_url, peer_spelled_out, percent_encode, put_operation, socket_url, spelled_out, spelled_out_as, text, tls,
        v1, watch}; }
    { use metcd_client::watch::{Event, EventKind, Message, Watch, WatchOptions}; }
    { use metcd_client::member_url::{Flaw, MemberUrl, without_password}; }
    { use metcd_client::socket_url::{SocketUrl}; }
    { use metcd_client::text::{BOM, Utf8Reader, escape, from_windows_1252, read_file, root_cause, to_utf8, trim}; }
    { use metcd_client::text::escape::{Escape, escaped, is_unsafe, visible, visible_json}; }
    { use metcd_client::tls::{anchors, connect, pem, provider, signatures, trust}; }
    { use metcd_client::tls::anchors::{Anchors, Usage, can_sign, has_usage, parse}; }
    { use metcd_client::tls::connect::{BoxError, Connection, Connector, Io, Socket, secure, server_name}; }
    { use metcd_client::tls::pem::{KeyError, certificates, leading_certificates, other_encoding, private_key, revocation_lists}; }
    { use metcd_client::tls::signatures::{element, is_signed, verify_tls12, verify_tls13}; }
    { use metcd_client::tls::trust::{PEER_NAME, TLS_FAILED, Trust, TrustError, handshake_failure, is_of_member, no_server_config, verdict,
        verdict_of}; }
    { use metcd_client::v1::{Access, AddMember, AddedMember, AuthStatus, Changes, Compact, CreatedToken, Deleted, EnableAuth, Event,
        EventKind, Grant, KeyValue, Leader, Lease, LeaseDetail, LeaseId, LeaseList, ListedMember, Login, Member, MemberList, MemberRole,
        Members, NewMember, NewToken, Page, PastChange, ReplaceMember, Role, RoleUpdate, Roles, Token, TokenRequest, Tokens, Transfer,
        Ttl, UpdateMember, User, UserUpdate, Users, is_entry_id, percent, seconds, set_bytes, usage}; }
    { use metcd_client::v1::percent::{decode, encode, push_encoded}; }
    { use metcd_client::v1::usage::{Amount, Load, Name, NewQuota, Quota, Quotas, Top, TopEntry, Usage, UsageEntry, UsageQuery}; }
    { use metcd::config::{AdvertiseConfig, AuthConfig, BackupConfig, ClusterConfig, EtcdConfig, HistoryConfig, HttpConfig,
        IdempotencyConfig, LimitsConfig, ListenConfig, LogConfig, MAX_MEMBER_ID, MAX_REQUEST_BYTES, MAX_VALUE_BYTES, NodeConfig,
        RaftConfig, ServerConfig, StoreConfig, TlsClientConfig, TlsPeerConfig, WalConfig}; }
};

// Added in 0.4.0
#[rustfmt::skip]
const _: () = {
    { use metcd::api::operations::{Impairment, Limit, PrevValues}; }
    { use metcd::api::{Impairment, Limit, PrevValues}; }
    { use metcd::api::router::{ClientService}; }
    { use metcd::datadir::{nearby}; }
    { use metcd::datadir::nearby::{warning}; }
    { use metcd::replication::consensus::{HealthVerdict, Impairment, Resource, Stall, Vitals, Wait}; }
    { use metcd::snapshot::{set_identity_at_level, verify_checksums}; }
    { use metcd::snapshot::etcd::{Comparison, Digests, Reached, Sample}; }
    { use metcd::state::level::{FIFTH, FOURTH}; }
    { use metcd::state::watch::{PrevValues}; }
    { use metcd_client::{KeptLease, Key, remedy}; }
    { use metcd_client::remedy::{CA, CERTIFICATE, ENDPOINTS, TIMEOUT}; }
    { use metcd_client::v1::{ASSIGNED_LEASE_IDS, GENERATED_ENTRY_ID, lock_of_entry}; }
};

// Items of 0.4.0 that 0.5.0 lacked. A literal needs all fields to be public.
const _: () = {
    use metcd::api::MemberMetrics;
    use metcd::snapshot::etcd::Survey;
    let _: fn(MemberMetrics) -> MemberMetrics = |rest| MemberMetrics { puts: 1, ..rest };
    let _: fn(Survey) -> Survey = |rest| Survey { versions: 1, ..rest };
};
