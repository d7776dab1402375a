/*
 * The switch of a journal between the bucket and a database (broker/cluster/logic/src: journal/, reader.rs).
 *
 * Each object in the bucket states the detour: none, open or closed. The writer opens and closes it whenever it likes.
 * A row that it has abandoned may arrive at any later time. Two sealers end the journal at any time; they need no etcd,
 * so each stands for a take-over, a repair or a restore. Before they begin, the database may lose all its rows.
 * fence.pml has the windows and the trimming of the bucket: here one object and one row are under way at a time.
 *
 * It must hold that
 *   - every block that ever gets a receipt is in what a sealer hands on;
 *   - a sealer sees a gap only if the database has lost its rows;
 *   - both sealers hand on the same blocks, whenever abandoned rows arrive.
 *
 * Each of these macros makes a mistake, which must be found:
 *   NO_COMPARE      the object that closes the detour counts although a fence has its number
 *   NO_UPLOAD       the detour ends before a round has uploaded its blocks
 *   EARLY_RECEIPTS  rows are committed before the object that opens the detour is
 *   EARLY_DELETE    the writer deletes rows before a committed object says that they are needless
 *   ABANDONED       a sealer reads the rows beyond a closed detour
 */

#define ROWS    3
#define BLOCKS  2
#define UNKNOWN 255

#define FREE  0
#define DATA  1
#define FENCE 2

#define NONE   0
#define OPEN   1
#define CLOSED 2

/* A set of blocks has a bit for each. */
#define FIRST(n) ((1 << (n)) - 1)

/* `blocks` includes those of its manifests. */
typedef Object { byte blocks, detour, first, committed }
typedef Row { byte kind, blocks; bool is_sent }

Object last;  /* the last object in the bucket, with the blocks of all */
bool fenced;  /* a fence follows it */
Row table[ROWS + 1];

/* The writer. */
Object out;                /* the object under way */
byte stated, needless;     /* the detour and its first row in the last committed one */
byte rows;                 /* the number of the row under way, or of the next one */
bool object_is_out, is_stored, row_is_out;
byte state, begin, count;  /* the detour as the next object states it */
byte receipts, uploaded;   /* so many blocks */

bool emptied;
byte handed = UNKNOWN;

#define NOTHING_IS_LOST (handed == UNKNOWN || (FIRST(receipts) & ~handed) == 0)
#define NEXT_BLOCK      (receipts < BLOCKS -> 1 << receipts : 0)
#define CONFIRM(set)    receipts = receipts + (((set) >> receipts) & 1); assert(NOTHING_IS_LOST)

#ifdef EARLY_DELETE
#define NEEDLESS begin
#else
#define NEEDLESS needless
#endif

#define ROW(n) \
  :: d_step { table[n].is_sent && table[n].kind == FREE -> table[n].kind = DATA; table[n].is_sent = false } \
  :: d_step { n < NEEDLESS && table[n].kind != FREE -> table[n].kind = FREE; table[n].blocks = 0 }

#define SET(object, a, b, c, d) object.blocks = a; object.detour = b; object.first = c; object.committed = d
#define BEGIN(set) SET(out, FIRST(uploaded) | set, state, begin, count); object_is_out = true

active proctype writer() {
end:
  do
  :: d_step { !object_is_out -> BEGIN(0) }
  :: d_step { !object_is_out && state != OPEN -> BEGIN(NEXT_BLOCK) }
  :: d_step {
       object_is_out && !is_stored && !fenced ->
       SET(last, last.blocks | out.blocks, out.detour, out.first, out.committed); is_stored = true
     }
  :: d_step {
#ifdef NO_COMPARE
       out.detour == CLOSED && fenced ||
#endif
       is_stored ->
       CONFIRM(out.blocks); stated = out.detour; needless = out.first;
       SET(out, 0, 0, 0, 0); object_is_out = false; is_stored = false
     }

  /* A test row is stored, and the detour opens with it. */
  :: d_step {
       state == NONE && stated == NONE && !object_is_out && rows < ROWS && table[rows].kind == FREE ->
       table[rows].kind = DATA; state = OPEN; begin = rows; rows++; count = rows
     }
  :: d_step {
#ifndef EARLY_RECEIPTS
       stated == OPEN &&
#endif
       state == OPEN && !row_is_out && rows < ROWS ->
       table[rows].blocks = NEXT_BLOCK; table[rows].is_sent = true; row_is_out = true
     }
  ROW(0) ROW(1) ROW(2)
  :: d_step { row_is_out && table[rows].kind == DATA -> CONFIRM(table[rows].blocks); rows++; count = rows; row_is_out = false }
  :: d_step { state == OPEN -> state = CLOSED; rows = rows + row_is_out; row_is_out = false }

  /* Rounds. */
  :: d_step { state == OPEN && begin + 1 < count -> uploaded = receipts; begin = count - 1 }
  :: d_step {
       state == CLOSED ->
#ifndef NO_UPLOAD
       uploaded = receipts;
#endif
       state = NONE; begin = rows; count = 0
     }

  :: d_step {
       !fenced && !emptied -> emptied = true;
       table[0].kind = FREE; table[1].kind = FREE; table[2].kind = FREE
     }
  od
}

/* The second sealer begins when the first has ended; fence.pml has them side by side. */
active proctype sealers() {
  byte row, found;

again:
  atomic { fenced = true; found = last.blocks; row = last.first };
#ifdef ABANDONED
#define COUNTS (last.detour != NONE)
#else
#define COUNTS (last.detour == OPEN || row < last.committed)
#endif
  do
  :: atomic {
       if
       :: COUNTS && table[row].kind == DATA -> found = found | table[row].blocks; row++
       :: COUNTS && table[row].kind == FREE && row < last.committed -> assert(emptied); goto done
       :: COUNTS && table[row].kind == FREE && row >= last.committed && last.detour == OPEN -> table[row].kind = FENCE
       :: else ->
          assert(handed == UNKNOWN || handed == found);
          handed = found;
          assert(NOTHING_IS_LOST);
          row = 0; found = 0;
          break
       fi
     }
  od;
  goto again;

done:
  skip
}
