/*
 * What is declared by hand because pgrx's bindings lack it, as PostgreSQL's headers have to say it: another
 * prototype, place or number is an error of the build. Nothing of this file runs. Next to each the Rust
 * file that has the same.
 */
#include "postgres.h"

/* Their headers may be missing, and nothing here depends on them. */
#undef ENABLE_GSS
#undef USE_OPENSSL
#undef USE_SSL

#include "access/printtup.h"
#include "common/scram-common.h"
#include "executor/execAsync.h"
#include "executor/execPartition.h"
#include "executor/executor.h"
#include "executor/nodeModifyTable.h"
#include "catalog/partition.h"
#include "catalog/pg_inherits.h"
#include "commands/sequence.h"
#include "libpq/auth.h"
#include "libpq/libpq-be.h"
#include "libpq/libpq.h"
#include "libpq/scram.h"
#include "optimizer/inherit.h"
#include "replication/walsender_private.h"
#include "storage/lwlock.h"
#include "utils/datum.h"
#include "utils/partcache.h"
#include "utils/timeout.h"

/* pg/src/compat/mod.rs */
extern Bitmapset *get_rel_all_updated_cols(PlannerInfo *, RelOptInfo *);
extern List *RelationGetPartitionQual(Relation);
extern PartitionKey RelationGetPartitionKey(Relation);
extern Oid	get_partition_parent(Oid, bool);
extern TimeoutId RegisterTimeout(TimeoutId, void (*) (void));
extern void enable_timeout_after(TimeoutId, int);
extern void enable_timeout_every(TimeoutId, TimestampTz, int);
extern void disable_timeout(TimeoutId, bool);
extern bool get_timeout_active(TimeoutId);
extern bool datum_image_eq(Datum, Datum, bool, int);
extern Datum datumCopy(Datum, bool, int);
#if PG_VERSION_NUM >= 170000
extern ssize_t pq_buffer_remaining_data(void);
StaticAssertDecl(USER_TIMEOUT == 13, "USER_TIMEOUT");
#else
extern bool pq_buffer_has_data(void);
StaticAssertDecl(USER_TIMEOUT == 12, "USER_TIMEOUT");
#endif
extern void pq_startmsgread(void);
extern int	pq_peekbyte(void);
extern void pq_endmsgread(void);

/* pg/src/compat/raw.rs */
extern PGDLLIMPORT const PQcommMethods *PqCommMethods;
StaticAssertDecl(offsetof(PQcommMethods, putmessage) == 4 * sizeof(void *) &&
				 sizeof(PQcommMethods) == 6 * sizeof(void *), "PQcommMethods");
extern int	errcode(int);
extern int	errcontext_msg(const char *, ...);
extern int	errdetail(const char *, ...);
extern int	errdetail_internal(const char *, ...);
extern int	errhint(const char *, ...);
extern int	errmsg(const char *, ...);
extern int	errmsg_internal(const char *, ...);
extern void ExecAsyncRequestDone(AsyncRequest *, TupleTableSlot *);
extern void ExecAsyncRequestPending(AsyncRequest *);
extern void ExecAsyncResponse(AsyncRequest *);
extern void ExecComputeStoredGenerated(ResultRelInfo *, EState *, TupleTableSlot *, CmdType);
extern void ExecCleanupTupleRouting(ModifyTableState *, PartitionTupleRouting *);
extern ResultRelInfo *ExecFindPartition(ModifyTableState *, ResultRelInfo *, PartitionTupleRouting *,
										TupleTableSlot *, EState *);
extern PartitionTupleRouting *ExecSetupPartitionTupleRouting(EState *, Relation);
extern List *find_all_inheritors(Oid, LOCKMODE, List **);
extern int64 nextval_internal(Oid, bool);
extern void pg_re_throw(void);
extern void ReThrowError(ErrorData *);
extern void SetRemoteDestReceiverParams(DestReceiver *, Portal);

/* pg/src/compat/commands.rs */
#if PG_VERSION_NUM >= 180000
typedef uint8 salt;
#else
typedef char salt;
#endif
#if PG_VERSION_NUM >= 160000
extern char *scram_build_secret(pg_cryptohash_type, int, const salt *, int, int, const char *, const char **);
StaticAssertDecl(PG_SHA256 == 3, "PG_SHA256");
StaticAssertDecl(SCRAM_SHA_256_KEY_LEN == 32, "SCRAM_SHA_256_KEY_LEN");
#else
extern char *scram_build_secret(const salt *, int, int, const char *, const char **);
#endif

/* pg/src/compat/processes.rs */
StaticAssertDecl(offsetof(Port, sock) == 0 && sizeof(((Port *) 0)->sock) == 4, "the socket of a Port");
#if PG_VERSION_NUM >= 170005 || (PG_VERSION_NUM >= 160009 && PG_VERSION_NUM < 170000) || \
	(PG_VERSION_NUM >= 150013 && PG_VERSION_NUM < 160000)
#define COMMITS_WAIT sync_standbys_status
StaticAssertDecl(SYNC_STANDBY_DEFINED == 2, "SYNC_STANDBY_DEFINED");
#else
#define COMMITS_WAIT sync_standbys_defined
#endif
StaticAssertDecl(offsetof(WalSndCtlData, COMMITS_WAIT) ==
				 offsetof(WalSndCtlData, lsn) + sizeof(((WalSndCtlData *) 0)->lsn), "whether commits wait");
#define MainLWLockArray ((LWLockPadded *) 0)
StaticAssertDecl((uintptr_t) ProcArrayLock == 4 * sizeof(LWLockPadded), "ProcArrayLock");

/* pg_ext/src/ha/standby/fence.rs */
extern PGDLLIMPORT void (*ClientAuthentication_hook) (Port *, int);
