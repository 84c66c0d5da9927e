/* Parameter servers through the C interface, from a program in C99. The function returns 0, or the number
 * of the line that was not as it should be. */
#include <string.h>

#include "tersum/tersum.h"

#define CHECK(condition)               \
  do {                                 \
    if (!(condition)) return __LINE__; \
  } while (0)
#define OK(call) CHECK((call) == TERSUM_OK)

int c_parameters(void);

int c_parameters(void) {
  tersum_config_t* config = NULL;
  tersum_server_t* server = NULL;
  tersum_parameters_t* client = NULL;
  tersum_parameter_t parameter;
  tersum_parameter_options_t options = TERSUM_PARAMETER_OPTIONS_INIT;
  tersum_work_t* work = NULL;
  char address[TERSUM_ADDRESS_BYTES];
  const float first[2] = {1, 2}, gradient[2] = {4, -4};
  float values[2] = {0, 0};
  uint64_t version = 0, lead = 1;
  int over = 1;
  OK(tersum_config_create(&config));
  OK(tersum_config_set(config, "TERSUM_SECRET", "of the test"));
  OK(tersum_server_create(config, NULL, NULL, &server));
  OK(tersum_server_address(server, address));
  OK(tersum_server_wait(server, 0, &over));
  CHECK(over == 0);
  OK(tersum_config_set(config, "TERSUM_SERVERS", address));
  memset(&parameter, 0, sizeof(parameter));
  parameter.key = "w";
  parameter.count = 2;
  parameter.initial = first;
  options.optimizer = "sgd:lr=0.5";
  OK(tersum_parameters_create(config, NULL, &parameter, 1, &options, &client));
  OK(tersum_parameters_push(client, 0, gradient, 0.5));
  OK(tersum_parameters_pull(client, 0, values, &work));
  OK(tersum_work_wait(work, -1, NULL));
  OK(tersum_work_free(work));
  CHECK(values[0] == 0 && values[1] == 3);
  OK(tersum_parameters_skip(client, 0));
  OK(tersum_parameters_pull(client, 0, values, NULL));
  OK(tersum_parameters_version(client, 0, &version));
  OK(tersum_parameters_lead(client, 0, &lead));
  CHECK(version == 1 && lead == 0);
  OK(tersum_parameters_flush(client));
  CHECK(tersum_parameters_push(client, 1, gradient, 1) == TERSUM_INVALID_ARGUMENT);
  CHECK(strstr(tersum_last_error(), "number 1") != NULL);
  OK(tersum_parameters_destroy(client));
  OK(tersum_server_wait(server, 60000, &over));
  CHECK(over == 1);
  OK(tersum_server_destroy(server));
  OK(tersum_config_destroy(config));
  return 0;
}
