-- The metadata of clusters. A function that changes gets a new number, since brokers of two versions run side by side.

-- Tombstones up to `compacted` may be gone. `marked` was the revision at `marked_at`.
create table vela_head (
  cluster text primary key, revision bigint not null default 1, compacted bigint not null default 0,
  marked bigint not null default 0, marked_at timestamptz not null default now()
) with (fillfactor = 20, vacuum_truncate = off);

-- `id` is the key, shortened to fit an index. A row without a value is the tombstone of a deleted key.
create table vela_keys (
  cluster text, id bytea, key bytea not null, value bytea, lease bigint, revision bigint not null, primary key (cluster, id)
) with (vacuum_truncate = off);
-- The condition always holds. It keeps a planner without statistics from searching this index for a key.
create index on vela_keys (cluster, revision) where revision > 0;
create index on vela_keys (cluster, revision) where value is null;
create index on vela_keys (lease) where lease is not null;

create table vela_leases (id bigint primary key, cluster text not null, seconds bigint not null, renewed timestamptz not null)
  with (fillfactor = 20, vacuum_truncate = off);

-- Returns the revision after the changes; 0 if a check fails, -1 if a lease has ended. A wanted revision of -1 is any but 0.
-- The lock on the head lasts until the commit is replicated, so revisions become visible in order.
create or replace function vela_commit_1(
  name text, checked bytea[], wanted bigint[], ids bytea[], keys bytea[], contents bytea[], leases bigint[]
) returns bigint language plpgsql as $$
declare
  head bigint;
  actual bigint;
  has_changed boolean := false;
begin
  insert into vela_head values (name) on conflict do nothing;
  select revision into strict head from vela_head where cluster = name for update;
  for at in 1..cardinality(checked) loop
    actual := coalesce((select revision from vela_keys where cluster = name and id = checked[at] and value is not null), 0);
    if actual <> wanted[at] and (wanted[at] >= 0 or actual = 0) then
      return 0;
    end if;
  end loop;
  for at in 1..cardinality(ids) loop
    if leases[at] is not null and not exists (select from vela_leases where id = leases[at] and cluster = name) then
      return -1;
    end if;
  end loop;
  for at in 1..cardinality(ids) loop
    if contents[at] is null then
      update vela_keys set value = null, lease = null, revision = head + 1
        where cluster = name and id = ids[at] and value is not null;
    else
      insert into vela_keys values (name, ids[at], keys[at], contents[at], leases[at], head + 1)
        on conflict (cluster, id) do update set value = excluded.value, lease = excluded.lease, revision = excluded.revision;
    end if;
    has_changed := has_changed or found;
  end loop;
  if has_changed then
    update vela_head set revision = head + 1 where cluster = name returning revision into head;
  end if;
  return head;
end $$;

-- Ends a lease, and deletes its keys in one revision. With `seen`, only if that is still its last renewal.
create or replace function vela_end_lease_1(name text, which bigint, seen timestamptz) returns boolean language plpgsql as $$
declare
  head bigint;
begin
  insert into vela_head values (name) on conflict do nothing;
  select revision into strict head from vela_head where cluster = name for update;
  delete from vela_leases where id = which and cluster = name and renewed = coalesce(seen, renewed);
  if not found then
    return false;
  end if;
  update vela_keys set value = null, lease = null, revision = head + 1 where lease = which;
  if found then
    update vela_head set revision = head + 1 where cluster = name;
  end if;
  return true;
end $$;
