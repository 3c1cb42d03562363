//! PostgreSQL's functions as they are, for frames without destructors: their errors jump over the caller. All others
//! use those of `pg_sys`, which are guarded.
//!
//! A function whose arguments PostgreSQL changes would still link. So each is compared with pgrx's
//! bindings, or, where they lack it, with PostgreSQL's headers, by `headers.c`.
#![allow(unsafe_code, missing_docs, clippy::too_many_arguments)]

use std::ffi::{c_char, c_int, c_void};

use pgrx::pg_sys;
use pgrx::pg_sys::*;

macro_rules! as_in_the_bindings {
    ($($(#[$when:meta])* fn $name:ident($($(#[$since:meta])* $argument:ident: $type:ty),* $(,)?) $(-> $result:ty)?;)*) => {
        unsafe extern "C-unwind" {
            $($(#[$when])* pub fn $name($($(#[$since])* $argument: $type),*) $(-> $result)?;)*
        }
        $($(#[$when])* const _: unsafe fn($($(#[$since])* $type),*) $(-> $result)? = pg_sys::$name;)*
    };
}

/// A pointer argument that is only read; PostgreSQL declares it `const` from 17 on.
#[cfg(any(feature = "pg15", feature = "pg16"))]
pub type Input<T> = *mut T;
/// A pointer argument that is only read.
#[cfg(not(any(feature = "pg15", feature = "pg16")))]
pub type Input<T> = *const T;

as_in_the_bindings! {
    fn AbortCurrentTransaction();
    fn AcquireRewriteLocks(query: *mut Query, runs: bool, locks_rows: bool);
    fn addRangeTableEntryForRelation(
        state: *mut ParseState,
        relation: Relation,
        lock: c_int,
        alias: *mut Alias,
        inherits: bool,
        is_in_from: bool,
    ) -> *mut ParseNamespaceItem;
    fn AddWaitEventToSet(
        set: *mut WaitEventSet,
        events: u32,
        socket: i32,
        latch: *mut Latch,
        user_data: *mut c_void,
    ) -> i32;
    fn AfterTriggerBeginQuery();
    fn AfterTriggerEndQuery(estate: *mut EState);
    fn appendBinaryStringInfo(
        text: *mut StringInfoData,
        #[cfg(feature = "pg15")] data: *const c_char,
        #[cfg(not(feature = "pg15"))] data: *const c_void,
        length: c_int,
    );
    fn BeginCopyFrom(
        state: *mut ParseState,
        relation: Relation,
        condition: *mut Node,
        file: *const c_char,
        is_program: bool,
        source: copy_data_source_cb,
        names: *mut List,
        options: *mut List,
    ) -> CopyFromState;
    fn bms_add_member(set: *mut Bitmapset, member: i32) -> *mut Bitmapset;
    fn BufFileWrite(
        file: *mut BufFile,
        #[cfg(feature = "pg15")] from: *mut c_void,
        #[cfg(not(feature = "pg15"))] from: *const c_void,
        size: usize,
    );
    fn CheckTableNotInUse(relation: Relation, statement: *const c_char);
    fn CommitTransactionCommand();
    fn compute_partition_hash_value(
        count: i32,
        functions: *mut FmgrInfo,
        collations: Input<Oid>,
        values: Input<Datum>,
        nulls: Input<bool>,
    ) -> u64;
    fn convert_tuples_by_name(from: TupleDesc, to: TupleDesc) -> *mut TupleConversionMap;
    fn CopyErrorData() -> *mut ErrorData;
    fn CopyFrom(copy: CopyFromState) -> u64;
    fn CopyFromErrorCallback(arg: *mut c_void);
    fn CopyGetAttnums(descriptor: TupleDesc, relation: Relation, names: *mut List) -> *mut List;
    fn CreateExecutorState() -> *mut EState;
    fn CreateQueryDesc(
        plan: *mut PlannedStmt,
        source: *const c_char,
        snapshot: Snapshot,
        crosscheck: Snapshot,
        receiver: *mut DestReceiver,
        parameters: ParamListInfo,
        environment: *mut QueryEnvironment,
        instrument: i32,
    ) -> *mut QueryDesc;
    fn die(signal: i32);
    fn EndCopyFrom(copy: CopyFromState);
    fn EnsurePortalSnapshotExists();
    fn err_generic_string(field: c_int, text: *const c_char) -> c_int;
    fn EvalPlanQual(
        state: *mut EPQState,
        relation: Relation,
        index: Index,
        row: *mut TupleTableSlot,
    ) -> *mut TupleTableSlot;
    fn ExecARDeleteTriggers(
        estate: *mut EState,
        info: *mut ResultRelInfo,
        place: *mut ItemPointerData,
        row: *mut HeapTupleData,
        capture: *mut TransitionCaptureState,
        is_part_of_update: bool,
    );
    fn ExecARInsertTriggers(
        estate: *mut EState,
        info: *mut ResultRelInfo,
        slot: *mut TupleTableSlot,
        recheck: *mut List,
        capture: *mut TransitionCaptureState,
    );
    fn ExecARUpdateTriggers(
        estate: *mut EState,
        info: *mut ResultRelInfo,
        source: *mut ResultRelInfo,
        destination: *mut ResultRelInfo,
        place: *mut ItemPointerData,
        row: *mut HeapTupleData,
        slot: *mut TupleTableSlot,
        recheck: *mut List,
        capture: *mut TransitionCaptureState,
        is_part_of_update: bool,
    );
    fn ExecASDeleteTriggers(
        estate: *mut EState,
        info: *mut ResultRelInfo,
        rows: *mut TransitionCaptureState,
    );
    fn ExecASInsertTriggers(
        estate: *mut EState,
        info: *mut ResultRelInfo,
        rows: *mut TransitionCaptureState,
    );
    fn ExecASUpdateTriggers(
        estate: *mut EState,
        info: *mut ResultRelInfo,
        rows: *mut TransitionCaptureState,
    );
    fn ExecBRDeleteTriggers(
        estate: *mut EState,
        again: *mut EPQState,
        info: *mut ResultRelInfo,
        place: *mut ItemPointerData,
        row: *mut HeapTupleData,
        newest: *mut *mut TupleTableSlot,
        #[cfg(not(feature = "pg15"))] result: *mut TM_Result::Type,
        #[cfg(not(feature = "pg15"))] failure: *mut TM_FailureData,
        #[cfg(feature = "pg18")] is_merge: bool,
    ) -> bool;
    fn ExecBRInsertTriggers(
        estate: *mut EState,
        info: *mut ResultRelInfo,
        slot: *mut TupleTableSlot,
    ) -> bool;
    fn ExecBRUpdateTriggers(
        estate: *mut EState,
        again: *mut EPQState,
        info: *mut ResultRelInfo,
        place: *mut ItemPointerData,
        row: *mut HeapTupleData,
        slot: *mut TupleTableSlot,
        #[cfg(not(feature = "pg15"))] result: *mut TM_Result::Type,
        failure: *mut TM_FailureData,
        #[cfg(feature = "pg18")] is_merge: bool,
    ) -> bool;
    fn ExecBSDeleteTriggers(estate: *mut EState, info: *mut ResultRelInfo);
    fn ExecBSInsertTriggers(estate: *mut EState, info: *mut ResultRelInfo);
    fn ExecBSTruncateTriggers(estate: *mut EState, info: *mut ResultRelInfo);
    fn ExecBSUpdateTriggers(estate: *mut EState, info: *mut ResultRelInfo);
    fn ExecCloseResultRelations(estate: *mut EState);
    fn ExecEndNode(node: *mut PlanState);
    fn ExecFetchSlotHeapTuple(
        slot: *mut TupleTableSlot,
        materialize: bool,
        is_to_be_freed: *mut bool,
    ) -> HeapTuple;
    fn ExecFilterJunk(filter: *mut JunkFilter, slot: *mut TupleTableSlot) -> *mut TupleTableSlot;
    fn ExecGetChildToRootMap(info: *mut ResultRelInfo) -> *mut TupleConversionMap;
    #[cfg(not(feature = "pg15"))]
    fn ExecGetRootToChildMap(
        info: *mut ResultRelInfo,
        estate: *mut EState,
    ) -> *mut TupleConversionMap;
    fn ExecGetUpdateNewTuple(
        info: *mut ResultRelInfo,
        plan_row: *mut TupleTableSlot,
        old: *mut TupleTableSlot,
    ) -> *mut TupleTableSlot;
    fn ExecInitNode(plan: *mut Plan, estate: *mut EState, flags: i32) -> *mut PlanState;
    fn ExecInitResultRelation(estate: *mut EState, info: *mut ResultRelInfo, rti: u32);
    fn ExecOpenIndices(info: *mut ResultRelInfo, speculative: bool);
    fn ExecReScan(node: *mut PlanState);
    fn ExecResetTupleTable(table: *mut List, frees: bool);
    fn ExecScan(
        node: *mut ScanState,
        access: ExecScanAccessMtd,
        recheck: ExecScanRecheckMtd,
    ) -> *mut TupleTableSlot;
    fn ExecScanReScan(node: *mut ScanState);
    fn ExecSimpleRelationInsert(
        info: *mut ResultRelInfo,
        estate: *mut EState,
        slot: *mut TupleTableSlot,
    );
    fn ExecStoreMinimalTuple(
        row: MinimalTuple,
        slot: *mut TupleTableSlot,
        is_to_be_freed: bool,
    ) -> *mut TupleTableSlot;
    fn execute_attr_map_slot(
        map: *mut AttrMap,
        from: *mut TupleTableSlot,
        to: *mut TupleTableSlot,
    ) -> *mut TupleTableSlot;
    fn execute_attr_map_tuple(row: HeapTuple, map: *mut TupleConversionMap) -> HeapTuple;
    fn ExecuteTruncateGuts(
        relations: *mut List,
        oids: *mut List,
        logged: *mut List,
        behavior: DropBehavior::Type,
        restarts_sequences: bool,
        #[cfg(not(feature = "pg15"))] runs_as_owner: bool,
    );
    fn ExecutorStart(query: *mut QueryDesc, flags: i32);
    fn ExecWithCheckOptions(
        kind: WCOKind::Type,
        info: *mut ResultRelInfo,
        slot: *mut TupleTableSlot,
        estate: *mut EState,
    );
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    fn ExplainOnePlan(
        plan: *mut PlannedStmt,
        into: *mut IntoClause,
        es: *mut ExplainState,
        query_string: *const c_char,
        parameters: ParamListInfo,
        environment: *mut QueryEnvironment,
        duration: *const instr_time,
        buffers: *const BufferUsage,
    );
    fn ExplainPrintPlan(es: *mut ExplainState, query: *mut QueryDesc);
    fn free_parsestate(state: *mut ParseState);
    fn FreeErrorData(report: *mut ErrorData);
    fn FreeExecutorState(estate: *mut EState);
    fn FreeQueryDesc(query: *mut QueryDesc);
    fn get_func_rettype(function: Oid) -> Oid;
    fn get_namespace_name(namespace: Oid) -> *mut c_char;
    fn get_namespace_oid(name: *const c_char, missing_ok: bool) -> Oid;
    fn get_relation_info(root: *mut PlannerInfo, relid: Oid, is_parent: bool, rel: *mut RelOptInfo);
    fn get_rel_name(relation: Oid) -> *mut c_char;
    fn get_rel_namespace(relation: Oid) -> Oid;
    fn get_rel_relispartition(relation: Oid) -> bool;
    fn get_relname_relid(name: *const c_char, namespace: Oid) -> Oid;
    fn geterrcode() -> c_int;
    fn geterrposition() -> c_int;
    fn GetTransactionSnapshot() -> Snapshot;
    fn heap_copytuple(row: HeapTuple) -> HeapTuple;
    fn heap_form_minimal_tuple(
        descriptor: TupleDesc,
        values: Input<Datum>,
        nulls: Input<bool>,
        #[cfg(feature = "pg18")] extra: usize,
    ) -> MinimalTuple;
    fn heap_freetuple(row: HeapTuple);
    fn initStringInfo(text: *mut StringInfoData);
    fn InstrUpdateTupleCount(instrument: *mut Instrumentation, rows: f64);
    fn lappend(list: *mut List, datum: *mut c_void) -> *mut List;
    fn lappend_oid(list: *mut List, oid: Oid) -> *mut List;
    fn make_parsestate(parent: *mut ParseState) -> *mut ParseState;
    fn MemoryContextReset(context: MemoryContext);
    fn pg_analyze_and_rewrite_fixedparams(
        parsed: *mut RawStmt,
        source: *const c_char,
        types: *const Oid,
        count: c_int,
        environment: *mut QueryEnvironment,
    ) -> *mut List;
    fn pg_detoast_datum(datum: *mut varlena) -> *mut varlena;
    fn pg_detoast_datum_packed(value: *mut varlena) -> *mut varlena;
    fn pg_parse_query(source: *const c_char) -> *mut List;
    fn pg_plan_queries(
        queries: *mut List,
        source: *const c_char,
        options: c_int,
        parameters: ParamListInfo,
    ) -> *mut List;
    fn pg_plan_query(
        query: *mut Query,
        source: *const c_char,
        options: i32,
        parameters: ParamListInfo,
    ) -> *mut PlannedStmt;
    fn pg_trigger_depth(info: FunctionCallInfo) -> Datum;
    fn PreventCommandIfReadOnly(command: *const c_char);
    fn PushActiveSnapshot(snapshot: Snapshot);
    fn RelationCacheInvalidateEntry(table: Oid);
    fn RelationClose(relation: Relation);
    fn RelationIdGetRelation(relation: Oid) -> Relation;
    fn slot_getsomeattrs_int(slot: *mut TupleTableSlot, number: c_int);
    fn standard_ExecutorEnd(query: *mut QueryDesc);
    fn standard_ExecutorFinish(query: *mut QueryDesc);
    fn standard_ExecutorRun(
        query: *mut QueryDesc,
        direction: ScanDirection::Type,
        count: u64,
        #[cfg(not(feature = "pg18"))] runs_once: bool,
    );
    fn standard_ExecutorStart(query: *mut QueryDesc, flags: i32);
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    fn standard_ExplainOneQuery(
        query: *mut Query,
        cursor_options: c_int,
        into: *mut IntoClause,
        es: *mut ExplainState,
        query_string: *const c_char,
        parameters: ParamListInfo,
        environment: *mut QueryEnvironment,
    );
    fn standard_planner(
        query: *mut Query,
        query_string: *const c_char,
        cursor_options: i32,
        parameters: ParamListInfo,
    ) -> *mut PlannedStmt;
    fn standard_ProcessUtility(
        pstmt: *mut PlannedStmt,
        query_string: *const c_char,
        read_only_tree: bool,
        context: ProcessUtilityContext::Type,
        params: ParamListInfo,
        query_env: *mut QueryEnvironment,
        dest: *mut DestReceiver,
        completion: *mut QueryCompletion,
    );
    fn StartTransactionCommand();
    fn table_close(relation: Relation, lock: c_int);
    fn table_open(relid: Oid, lock: c_int) -> Relation;
    fn table_openrv(relation: *const RangeVar, lock: c_int) -> Relation;
    fn table_slot_create(relation: Relation, list: *mut *mut List) -> *mut TupleTableSlot;
    fn ThrowErrorData(edata: *mut ErrorData);
    fn UtilityTupleDescriptor(statement: *mut Node) -> TupleDesc;
}

/// `PQcommMethods`: the functions through which a backend sends to its client. `headers.c` checks the layout.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct CommMethods {
    pub before: [*const c_void; 4],
    pub put_message: unsafe extern "C-unwind" fn(c_char, *const c_char, usize) -> c_int,
    pub after: *const c_void,
}

// `headers.c` checks these declarations.
unsafe extern "C-unwind" {
    pub static mut PqCommMethods: *const CommMethods;

    pub fn errcode(sqlerrcode: c_int) -> c_int;
    pub fn errcontext_msg(fmt: *const c_char, ...) -> c_int;
    pub fn errdetail(format: *const c_char, ...) -> c_int;
    pub fn errdetail_internal(fmt: *const c_char, ...) -> c_int;
    pub fn errhint(format: *const c_char, ...) -> c_int;
    pub fn errmsg(format: *const c_char, ...) -> c_int;
    pub fn errmsg_internal(fmt: *const c_char, ...) -> c_int;
    pub fn ExecAsyncRequestDone(request: *mut AsyncRequest, result: *mut TupleTableSlot);
    pub fn ExecAsyncRequestPending(request: *mut AsyncRequest);
    pub fn ExecAsyncResponse(request: *mut AsyncRequest);
    pub fn ExecCleanupTupleRouting(
        node: *mut ModifyTableState,
        routing: *mut PartitionTupleRouting,
    );
    pub fn ExecComputeStoredGenerated(
        info: *mut ResultRelInfo,
        estate: *mut EState,
        slot: *mut TupleTableSlot,
        command: CmdType::Type,
    );
    pub fn ExecFindPartition(
        node: *mut ModifyTableState,
        root: *mut ResultRelInfo,
        routing: *mut PartitionTupleRouting,
        slot: *mut TupleTableSlot,
        estate: *mut EState,
    ) -> *mut ResultRelInfo;
    pub fn ExecSetupPartitionTupleRouting(
        estate: *mut EState,
        root: Relation,
    ) -> *mut PartitionTupleRouting;
    pub fn find_all_inheritors(parent: Oid, lock: c_int, counts: *mut *mut List) -> *mut List;
    pub fn get_partition_parent(relation: Oid, even_if_detached: bool) -> Oid;
    pub fn has_superclass(relation: Oid) -> bool;
    pub fn nextval_internal(rel: Oid, check_permissions: bool) -> i64;
    pub fn pg_re_throw() -> !;
    pub fn ReThrowError(report: *mut ErrorData) -> !;
    pub fn SetRemoteDestReceiverParams(receiver: *mut DestReceiver, portal: Portal);
}
