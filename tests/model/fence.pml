/*
 * The fence of a journal, and its take-over (broker/cluster/logic/src: journal.rs, rounds.rs, reader.rs, take_over.rs).
 *
 * One writer appends to its journal and trims it. Two sealers take it over at any time, whether its lease has ended or
 * not. Spin tries every order of their steps. Each request to the bucket is a step of its own, so it may be as late as
 * it likes; a PUT of the writer may be repeated, and one that it has given up may still arrive.
 *
 * Before the take-over the bucket may lose one object, of those that a later object or the record counts as committed.
 * It may be put back at any time. In format 2 the leader deletes in the writer's and the sealer's stead, and later.
 *
 * It must hold that
 *   - every object that the writer ever counts as committed is in what the take-over hands on;
 *   - the take-over sees a gap only if an object is lost, and then puts no fence in its place;
 *   - all sealers that finish reading while the journal has its record find the same end.
 *
 * Each of these macros makes a mistake, which must be found:
 *   SWEPT_FENCE     the fence at the end is deleted with the other objects
 *   EARLY_TRIM      the writer deletes objects before etcd says that a take-over begins after them
 *   UNGUARDED_TRIM  the writer changes its record in etcd although a take-over has begun
 *   GAP             the writer counts an object as committed although an earlier one is not stored
 *   BLIND_FENCE     a sealer takes the first free number for the end, whatever is counted as committed
 *   STALE_LIST      a sealer takes an object for lost that was absent before it was known to be committed
 */

#define WINDOW  2  /* 8 in the broker */
#define OBJECTS 4  /* that the writer writes at most */
#define NUMBERS (OBJECTS + 2 * (WINDOW + 1))
#define UNKNOWN 255

#define FREE  0
#define DATA  1
#define FENCE 2

byte bucket[NUMBERS];
byte states[OBJECTS];  /* the count of committed objects in an object on its way */
byte stated;           /* the highest count that the bucket or the record has had */
byte lost = UNKNOWN;

/* The journal's record in etcd. */
bool exists = true;
bool taken;
byte first;

/* The writer. */
byte next;             /* it has begun the objects before this one */
byte committed;
bool stored[OBJECTS];  /* it knows that the bucket has the object */
bool fenced;
byte uploaded;         /* the objects before this one are in segments */
byte deleted;

byte agreed = UNKNOWN;  /* the end that the first sealer has found */
byte handed = UNKNOWN;  /* the shards' records have the objects before this one */

#define NOTHING_IS_LOST (handed == UNKNOWN || committed <= handed)

#define STATE(count) stated = (count > stated -> count : stated)

/* A PUT of the writer arrives. Its answer is lost, or the writer reads the object and finds its own or a fence. */
#define PUT(n) \
  :: d_step { n < next && bucket[n] == FREE && n != lost -> bucket[n] = DATA; STATE(states[n]); states[n] = 0 } \
  :: d_step { !taken && lost == UNKNOWN && first <= n && n < stated -> bucket[n] = FREE; lost = n } \
  :: d_step { n < next && n >= committed && !stored[n] && bucket[n] == DATA -> stored[n] = true } \
  :: d_step { n < next && n >= committed && !stored[n] && bucket[n] == FENCE && !fenced -> fenced = true }

active proctype writer() {
end:
  do
  :: d_step { !fenced && next < OBJECTS && next < committed + WINDOW -> states[next] = committed; next++ }
  PUT(0) PUT(1) PUT(2) PUT(3)
  :: d_step { lost != UNKNOWN -> assert(bucket[lost] == FREE || !exists); bucket[lost] = DATA; lost = UNKNOWN }
  :: d_step {
       !fenced && committed < next &&
#ifdef GAP
       stored[next - 1]
#else
       stored[committed]
#endif
       -> stored[committed] = false; committed++; assert(NOTHING_IS_LOST)
     }
  /* A round. It counts when a later object, with the manifests, is committed. */
  :: d_step { !fenced && uploaded + 1 < committed -> uploaded = committed - 1 }
#ifdef UNGUARDED_TRIM
  :: d_step { exists && first < uploaded -> first = uploaded; STATE(first + 1) }
#else
  :: d_step { exists && !taken && first < uploaded -> first = uploaded; STATE(first + 1) }
#endif
#ifdef EARLY_TRIM
  :: d_step { deleted < uploaded -> bucket[deleted] = FREE; deleted++ }
#else
  :: d_step { deleted < first -> bucket[deleted] = FREE; deleted++ }
#endif
  od
}

/* It may die after any step, since nothing forces it to go on. */
active [2] proctype sealer() {
  byte at, last;

  if
  :: d_step { exists -> taken = true; at = first }
  :: !exists -> goto done
  fi;

  /*
   * Reads up to the first fence, and creates one where it has found no object. The broker tries a whole window at once,
   * and puts one more fence ahead of it. That only makes it quicker; here those further fences may come, before or after
   * the one that counts. Once another sealer has finished, objects may be gone, and this one fails in etcd.
   */
  do
  :: d_step { bucket[at] == DATA -> at++ }
  :: bucket[at] == FENCE -> break
#ifdef BLIND_FENCE
  :: bucket[at] == FREE ->
#else
  :: atomic { bucket[at] == FREE && at < stated -> assert(at == lost || !exists); goto done }
  :: bucket[at] == FREE && at >= stated ->
#endif
#ifdef STALE_LIST
     assert(at >= stated || at == lost || !exists);
#endif
     do
     :: d_step { at < OBJECTS && bucket[at + WINDOW] == FREE -> bucket[at + WINDOW] = FENCE }
     :: atomic { bucket[at] = (bucket[at] == FREE -> FENCE : bucket[at]); break }
     od
  od;

  /* Frees the shards by compare-and-set: the first sealer wins. */
  last = at;
  d_step {
    if
    :: exists ->
       assert(agreed == UNKNOWN || agreed == last);
       assert(stated <= last);
       agreed = last;
       for (at : last + WINDOW .. NUMBERS - 1) { assert(bucket[at] != DATA) }
    :: else
    fi;
    at = 0
  };
  d_step {
    if
    :: handed == UNKNOWN -> handed = last; assert(NOTHING_IS_LOST)
    :: else
    fi
  };

  /* Whoever deletes the record deletes the objects, in any order. */
  if
  :: d_step { exists -> exists = false }
  :: !exists -> goto done
  fi;
#ifdef SWEPT_FENCE
  last = UNKNOWN;
#endif
#define DELETE(n) :: d_step { n != last && bucket[n] != FREE -> bucket[n] = FREE }
end:
  do
  DELETE(0) DELETE(1) DELETE(2) DELETE(3) DELETE(4) DELETE(5)
  od;

done:
  atomic { at = 0; last = 0 }
}
