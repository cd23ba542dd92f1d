"""Studies across organizations: every site runs the same script, and only masked sums travel.

To review what can leave a site, read in this order:

1. `link` encrypts messages between the keys of the `roster`.
2. `exit` is the only user of the link. It applies the site's policy, and writes the log.
3. `masks` turns sums into shares.
4. `answers` declares how each field of an answer goes through the exit, and `stores` does so for
   the description of a store.
5. `disclosure` refuses selections, weights and columns whose totals would reveal too much.
6. `site` and `executor` connect these to the rest of the package.

Every site runs the same solver. The other sites' stores are stand-ins that have only shapes, so no
estimator has a twin. To let a new class of answers leave, add it to `DECLARATIONS` in `answers`.
"""
