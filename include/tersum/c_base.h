/* Part of the C interface: codes, errors, version, element types, operators, settings. Include
 * tersum/tersum.h, which says what holds for all functions. */
#pragma once

#include <stddef.h>
#include <stdint.h>

#if defined(__GNUC__)
#define TERSUM_API __attribute__((visibility("default")))
#else
#define TERSUM_API
#endif

#ifdef __cplusplus
extern "C" {
#endif

/* ---- codes and errors ---- */

/** What every function returns: TERSUM_OK, or what went wrong. Values never change. */
enum {
  TERSUM_OK = 0,
  TERSUM_INVALID_ARGUMENT = 1, /**< the caller gave a wrong value */
  TERSUM_INVALID_STATE = 2,    /**< a call that is not allowed now */
  TERSUM_UNSUPPORTED = 3,      /**< the call is right, but this build or method cannot do it */
  TERSUM_OUT_OF_MEMORY = 4,
  TERSUM_TIMEOUT = 5,   /**< a deadline passed */
  TERSUM_PEER_LOST = 6, /**< a rank died, hung or left; tersum_last_error_rank() names it */
  TERSUM_MISMATCH = 7,  /**< ranks disagree about a call, a plan or a setting */
  TERSUM_PROTOCOL = 8,  /**< bytes from the network that cannot be right */
  TERSUM_ABORTED = 9,   /**< ended on request, or because its communicator is gone */
  TERSUM_SYSTEM = 10,   /**< the operating system or a library refused */
  TERSUM_INTERNAL = 11  /**< a fault of Tersum */
};

/** Name of a code: "PeerLost"; "Unknown" for a value outside the enum. Static memory. */
TERSUM_API const char* tersum_error_name(int code);

/** Text of this thread's last failure: what is wrong, and the remedy. "" if none has failed. Valid
 * until this thread's next failure. */
TERSUM_API const char* tersum_last_error(void);

/** World rank of the process at fault in that failure, or -1 if none is known. */
TERSUM_API int tersum_last_error_rank(void);

/** A finer reason beside the code, where a program may want to go on. Values never change. */
enum {
  TERSUM_REASON_NONE = 0,
  TERSUM_REASON_NO_CHECKPOINT = 1,   /**< these bytes were not saved by an exchange */
  TERSUM_REASON_DAMAGED = 2,         /**< the checkpoint is cut off, or not as it was saved */
  TERSUM_REASON_OTHER_RANK = 3,      /**< another rank has saved it, or a job of another size */
  TERSUM_REASON_OTHER_SHAPE = 4,     /**< a given residual has another size */
  TERSUM_REASON_SHARED_RESIDUALS = 5 /**< the ranks of a host share their residuals */
};

/** The reason of that failure: one of the values above. */
TERSUM_API int tersum_last_error_reason(void);

/** The version of the library at run time, as "1.2.3". Static memory. */
TERSUM_API const char* tersum_version(void);

/** What all communicators of this process have sent to other hosts in messages of 1 KiB or more,
 * and the time in which a call with such a message was in flight. That time includes waits for late
 * ranks, so the quotient is mostly below the link's rate. Never blocks. */
TERSUM_API int tersum_link_use(uint64_t* bytes, double* seconds);

/* ---- elements and operators ---- */

/** Element type of a tensor: one of the values below. Values never change. */
typedef int tersum_dtype_t;
enum {
  TERSUM_FLOAT32 = 0,
  TERSUM_FLOAT64 = 1,
  TERSUM_FLOAT16 = 2,
  TERSUM_BFLOAT16 = 3,
  TERSUM_INT8 = 4,
  TERSUM_UINT8 = 5,
  TERSUM_INT16 = 6,
  TERSUM_INT32 = 7,
  TERSUM_INT64 = 8,
  TERSUM_BOOL = 9, /**< one byte, 0 or 1 */
  TERSUM_UINT16 = 10,
  TERSUM_UINT32 = 11,
  TERSUM_UINT64 = 12
};

/** How the elements of all ranks are combined: one of the values below. Values never change. Of
 * bool, sum and max are "or", product and min are "and", average is refused. Sums and products of
 * integers wrap; their average is rounded towards zero. The bitwise ones are for integers and bool. */
typedef int tersum_op_t;
enum {
  TERSUM_AVERAGE = 0,
  TERSUM_SUM = 1,
  TERSUM_MIN = 2,
  TERSUM_MAX = 3,
  TERSUM_PRODUCT = 4,
  TERSUM_BIT_AND = 5,
  TERSUM_BIT_OR = 6,
  TERSUM_BIT_XOR = 7
};

/** How far an operation has come: one of the values below. Values never change. */
typedef int tersum_stage_t;
enum {
  TERSUM_STAGE_PLANNED = 0,      /**< registered, but not submitted in this step */
  TERSUM_STAGE_SUBMITTED = 1,    /**< handed to the engine */
  TERSUM_STAGE_READY = 2,        /**< everything that travels with it has been submitted */
  TERSUM_STAGE_GRANTED = 3,      /**< the scheduler lets it start */
  TERSUM_STAGE_COMPRESSED = 4,   /**< its payload is encoded */
  TERSUM_STAGE_EXCHANGING = 5,   /**< data moves between ranks */
  TERSUM_STAGE_DECOMPRESSED = 6, /**< the result is being decoded */
  TERSUM_STAGE_DONE = 7,
  TERSUM_STAGE_FAILED = 8
};

/* ---- settings ---- */

/** Settings of a job, for tersum_connect(). Owned by the caller; one thread at a time. */
typedef struct tersum_config tersum_config_t;

/** Makes settings: the defaults, with what the TERSUM_* variables of this process set.
 * TERSUM_INVALID_ARGUMENT for a misspelt variable or a bad value. Free them with
 * tersum_config_destroy(). */
TERSUM_API int tersum_config_create(tersum_config_t** config);

/** Sets one setting by the name of its variable ("TERSUM_SLICE_BYTES") to a value as it would stand
 * in the environment ("1M"). It beats the environment. An empty value restores the default.
 * TERSUM_INVALID_ARGUMENT, and no change, if the variable or the value is not allowed. */
TERSUM_API int tersum_config_set(tersum_config_t* config, const char* name, const char* value);

/** Writes the settings that must be equal on all ranks, as lines "NAME=value" without a final zero.
 * Equivalent spellings of a value give the same text. *bytes is its length; nothing is written if
 * that exceeds `capacity`. */
TERSUM_API int tersum_config_agreement(const tersum_config_t* config, char* text, size_t capacity,
                                       size_t* bytes);

/** Gives the usual spelling of a variable's value, for front ends that read it themselves: "info"
 * for " INFO", "1536K" for "1.5mb", and "" if the default applies. An invalid value is only
 * trimmed. *usual is valid until this thread's next call of this function. TERSUM_INVALID_ARGUMENT
 * if `name` is a misspelling of a TERSUM_* variable. */
TERSUM_API int tersum_setting_spelling(const char* name, const char* value, const char** usual);

/** Gives the number that a value stands for in a setting that is a count, a size or a time: 1572864
 * for "1.5mb", and the default for "". A variable that is no setting of the library is read as a
 * switch, and gives 1 or 0. TERSUM_INVALID_ARGUMENT for other settings, and for invalid values. */
TERSUM_API int tersum_setting_number(const char* name, const char* value, int64_t* number);

/** Frees settings; NULL is allowed. Communicators made with them go on. */
TERSUM_API int tersum_config_destroy(tersum_config_t* config);

#ifdef __cplusplus
}
#endif
