-- Compatible with version 44.
ALTER TABLE queues ADD COLUMN IF NOT EXISTS declared_limits json; -- the limits that workers declare, or null
ALTER TABLE queues ADD COLUMN IF NOT EXISTS overrides json; -- the `overrides` of the last `limits_declared`, or null
