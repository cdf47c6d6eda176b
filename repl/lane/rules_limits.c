/* The I/O limits, for requests that need not wait. `LimitQueue` is the reference. */

#include "rules.h"

/* Return whether all earlier requests are paid for. */
bool limits_allow(const Rules *rules)
{
    const Allowance *allowance = &rules->grant.allowance;
    return rules->now_s >= allowance->requests_paid_s && rules->now_s >= allowance->bytes_paid_s;
}

/* Return when an amount is paid for that follows those up to `paid_s`. */
static double paid_after(const Rules *rules, double paid_s, double amount, double amount_per_s)
{
    double earliest_s = rules->now_s - rules->grant.allowance.burst_s;
    double start_s = paid_s > earliest_s ? paid_s : earliest_s;
    return amount_per_s ? start_s + amount / amount_per_s : start_s;
}

/* Pay for a request that begins. A trim transfers no data. */
void limits_charge(Rules *rules, const Slot *slot)
{
    Allowance *allowance = &rules->grant.allowance;
    double size_bytes = (double)data_bytes(&slot->header);
    allowance->requests_paid_s =
        paid_after(rules, allowance->requests_paid_s, 1, allowance->requests_per_s);
    allowance->bytes_paid_s =
        paid_after(rules, allowance->bytes_paid_s, size_bytes, allowance->bytes_per_s);
}
