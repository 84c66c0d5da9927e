// Who this process is, from the variables of each launcher.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <map>
#include <set>

#include "tersum/error.hpp"
#include "transport/control/launch.hpp"
#include "transport/control/slurm.hpp"

namespace tersum::transport {
namespace {

using ::testing::AllOf;
using ::testing::Contains;
using ::testing::Each;
using ::testing::Ge;
using ::testing::HasSubstr;
using ::testing::Lt;
using ::testing::Not;
using Ports = std::vector<std::uint16_t>;
using Variables = std::map<std::string, std::string>;

Environment environment_of(Variables variables) {
  return [variables = std::move(variables)](const std::string& name) {
    const auto found = variables.find(name);
    return found == variables.end() ? std::nullopt : std::optional(found->second);
  };
}

Launch detect(const Variables& variables, const LaunchOverrides& overrides = {}) {
  return detect_launch(overrides, environment_of(variables));
}

std::string rejection(const Variables& variables, const LaunchOverrides& overrides = {}) {
  try {
    const Launch launch = detect(variables, overrides);
    ADD_FAILURE() << "accepted as " << launch.source;
    return {};
  } catch (const Error& error) {
    EXPECT_EQ(error.code(), Code::InvalidArgument);
    return error.status().message();
  }
}

Variables with(Variables base, const Variables& more) {
  for (const auto& [name, value] : more) base[name] = value;
  return base;
}

/// Several, and none that Linux gives to a program that asks for any.
void expect_derived_ports(const Launch& launch) {
  EXPECT_THAT(launch.root_ports, Each(AllOf(Ge(20000), Lt(32768))));
  EXPECT_EQ(std::set(launch.root_ports.begin(), launch.root_ports.end()).size(), 4u);
}

const Variables kTorchrun = {{"RANK", "5"},
                             {"WORLD_SIZE", "8"},
                             {"LOCAL_RANK", "1"},
                             {"LOCAL_WORLD_SIZE", "4"},
                             {"MASTER_ADDR", "node7"},
                             {"MASTER_PORT", "29501"}};
const Variables kOpenMpi = {{"OMPI_COMM_WORLD_RANK", "2"},
                            {"OMPI_COMM_WORLD_SIZE", "4"},
                            {"OMPI_COMM_WORLD_LOCAL_RANK", "2"},
                            {"OMPI_COMM_WORLD_LOCAL_SIZE", "4"},
                            {"PMIX_NAMESPACE", "prterun-1@1"}};
const Variables kMpich = {
    {"PMI_RANK", "1"}, {"PMI_SIZE", "2"}, {"MPI_LOCALRANKID", "1"}, {"MPI_LOCALNRANKS", "2"}};
const Variables kSlurm = {{"SLURM_PROCID", "3"},
                          {"SLURM_NTASKS", "5"},
                          {"SLURM_STEP_NUM_TASKS", "5"},
                          {"SLURM_LOCALID", "1"},
                          {"SLURM_NODEID", "1"},
                          {"SLURM_STEP_TASKS_PER_NODE", "2(x2),1"},
                          {"SLURM_STEP_NODELIST", "gpu[03-04,09]"},
                          {"SLURM_JOB_ID", "77"},
                          {"SLURM_STEP_ID", "0"}};

LaunchOverrides tersum(int rank, int size, const std::string& root = "") {
  LaunchOverrides overrides;
  overrides.rank = rank;
  overrides.size = size;
  overrides.root = root;
  return overrides;
}

TEST(Launch, WithoutVariablesIsAJobOfOne) {
  const Launch launch = detect({});
  EXPECT_EQ(launch.source, "single");
  EXPECT_EQ(launch.rank, 0);
  EXPECT_EQ(launch.size, 1);
  EXPECT_EQ(launch.local_size, 1);
  EXPECT_TRUE(launch.root_ports.empty());
}

TEST(Launch, ReadsTorchrun) {
  const Launch launch = detect(kTorchrun);
  EXPECT_EQ(launch.source, "torchrun");
  EXPECT_EQ(launch.rank, 5);
  EXPECT_EQ(launch.size, 8);
  EXPECT_EQ(launch.local_rank, 1);
  EXPECT_EQ(launch.local_size, 4);
  EXPECT_EQ(launch.root_host, "node7");
  expect_derived_ports(launch);
  EXPECT_THAT(launch.root_ports, Not(Contains(29501)));  // torchrun's own
  const auto another_rank = with(kTorchrun, {{"RANK", "0"}, {"TORCHELASTIC_RESTART_COUNT", "1"}});
  EXPECT_EQ(detect(another_rank).root_ports, launch.root_ports);
  for (const char* id : {"MASTER_PORT", "TORCHELASTIC_RUN_ID"}) {
    const Launch another_run = detect(with(kTorchrun, {{id, "29502"}}));
    EXPECT_NE(another_run.root_ports, launch.root_ports);
    EXPECT_NE(another_run.run, launch.run);
  }
}

TEST(Launch, OfTorchrunOnOneHostMeetsAtALoopbackAddress) {
  EXPECT_EQ(detect(with(kTorchrun, {{"LOCAL_RANK", "5"}, {"LOCAL_WORLD_SIZE", "8"}})).root_host,
            "127.0.0.1");
}

TEST(Launch, TorchrunWinsInsideSlurmAndMpi) {
  EXPECT_EQ(detect(with(with(kSlurm, kOpenMpi), kTorchrun)).source, "torchrun");
}

TEST(Launch, ReadsOpenMpiOnOneHostAndDerivesAPort) {
  const Launch launch = detect(kOpenMpi);
  EXPECT_EQ(launch.source, "openmpi");
  EXPECT_EQ(launch.rank, 2);
  EXPECT_EQ(launch.local_rank, 2);
  EXPECT_EQ(launch.root_host, "127.0.0.1");
  expect_derived_ports(launch);
  const auto another_rank = with(kOpenMpi, {{"OMPI_COMM_WORLD_RANK", "0"}});
  EXPECT_EQ(detect(another_rank).root_ports, launch.root_ports);
  const auto another_job = with(kOpenMpi, {{"PMIX_NAMESPACE", "prterun-2@1"}});
  EXPECT_NE(detect(another_job).root_ports, launch.root_ports);
}

TEST(Launch, ReadsMpich) {
  const Launch launch = detect(kMpich);
  EXPECT_EQ(launch.source, "mpich");
  EXPECT_EQ(launch.rank, 1);
  EXPECT_EQ(launch.size, 2);
  EXPECT_EQ(launch.local_rank, 1);
  EXPECT_EQ(launch.local_size, 2);
  EXPECT_EQ(launch.root_host, "127.0.0.1");
}

TEST(Launch, OfMpiOnSeveralHostsAsksForTheRoot) {
  const auto spread = with(kOpenMpi, {{"OMPI_COMM_WORLD_LOCAL_SIZE", "3"}});
  EXPECT_THAT(rejection(spread), HasSubstr("set TERSUM_ROOT=host:port"));
  LaunchOverrides overrides;
  overrides.root = "node1:5000";
  const Launch launch = detect(spread, overrides);
  EXPECT_EQ(launch.source, "openmpi");
  EXPECT_EQ(launch.root_host, "node1");
  EXPECT_EQ(launch.root_ports, Ports{5000});
  EXPECT_EQ(launch.run, detect(kOpenMpi).run);
  EXPECT_EQ(detect(with(spread, {{"MASTER_ADDR", "m"}, {"MASTER_PORT", "1"}})).root_host, "m");
}

TEST(Launch, ReadsSlurm) {
  const Launch launch = detect(kSlurm);
  EXPECT_EQ(launch.source, "slurm");
  EXPECT_EQ(launch.rank, 3);
  EXPECT_EQ(launch.size, 5);
  EXPECT_EQ(launch.local_rank, 1);
  EXPECT_EQ(launch.local_size, 2);
  EXPECT_EQ(launch.root_host, "gpu03");
  expect_derived_ports(launch);
  EXPECT_NE(detect(with(kSlurm, {{"SLURM_STEP_ID", "1"}})).root_ports, launch.root_ports);
}

TEST(Launch, OfSlurmFallsBackOnTheJobsVariables) {
  const Launch launch = detect({{"SLURM_PROCID", "0"},
                                {"SLURM_STEP_NUM_TASKS", "4"},
                                {"SLURM_LOCALID", "0"},
                                {"SLURM_NTASKS_PER_NODE", "2"},
                                {"SLURM_JOB_NODELIST", "a,b"}});
  EXPECT_EQ(launch.local_size, 2);
  EXPECT_EQ(launch.root_host, "a");
}

TEST(Launch, InAnAllocationWithoutSrunIsAJobOfOne) {
  Variables allocation = kSlurm;
  allocation.erase("SLURM_PROCID");
  EXPECT_EQ(detect(allocation).source, "single");
}

TEST(Launch, InABatchScriptWithoutSrunIsAJobOfOne) {
  EXPECT_EQ(detect({{"SLURM_PROCID", "0"}, {"SLURM_LOCALID", "0"}}).source, "single");
  EXPECT_EQ(detect({{"SLURM_PROCID", "0"}, {"SLURM_NTASKS", "4"}}).source, "single");
}

TEST(Launch, UnderSrunWithPmiIsThatOfSlurm) {
  const auto both = with(kSlurm, {{"PMI_RANK", "3"}, {"PMI_SIZE", "5"}});
  EXPECT_EQ(detect(both).source, "slurm");
  // mpirun that was itself started by srun: Slurm's numbers are those of the daemons.
  const auto nested = with(with(kSlurm, kMpich), {{"SLURM_PROCID", "0"}, {"SLURM_NTASKS", "1"}});
  EXPECT_EQ(detect(nested).source, "mpich");
}

TEST(Launch, ScriptsThatSetHalfOfTorchrunsVariablesUnderSlurmAreSlurms) {
  const Launch launch = detect(
      with(kSlurm, {{"WORLD_SIZE", "5"}, {"MASTER_ADDR", "gpu03"}, {"MASTER_PORT", "29500"}}));
  EXPECT_EQ(launch.source, "slurm");
  EXPECT_EQ(launch.root_host, "gpu03");
}

TEST(Launch, OverridesWinOverEveryLauncher) {
  const Launch launch = detect(kTorchrun, tersum(1, 3, "[::1]:5000"));
  EXPECT_EQ(launch.source, "tersum");
  EXPECT_EQ(launch.rank, 1);
  EXPECT_EQ(launch.size, 3);
  EXPECT_EQ(launch.root_host, "::1");
  EXPECT_EQ(launch.root_ports, Ports{5000});
  EXPECT_EQ(launch.local_rank, 1);  // a loopback root: all on this host
  EXPECT_EQ(launch.local_size, 3);
  EXPECT_EQ(detect({}, tersum(1, 3, "node1:5000")).local_size, 1);
}

TEST(Launch, LocalOverridesJoinTheLaunchersValues) {
  LaunchOverrides overrides;
  overrides.local_rank = 1;
  overrides.local_size = 2;
  Variables bare = kSlurm;
  bare.erase("SLURM_STEP_TASKS_PER_NODE");
  const Launch launch = detect(bare, overrides);
  EXPECT_EQ(launch.source, "slurm");
  EXPECT_EQ(launch.local_rank, 1);
  EXPECT_EQ(launch.local_size, 2);
}

TEST(Launch, KeepsTheRunsIdUnderAnyRootAndAnyCopyOfItsNumbers) {
  const LaunchOverrides root{.root = "node1:5000"};
  const Variables named = with(kTorchrun, {{"TORCHELASTIC_RUN_ID", "one"}});
  const Variables copied = with(kSlurm, {{"RANK", "3"}, {"WORLD_SIZE", "5"}});
  const Variables agents =
      with(with(kSlurm, kTorchrun), {{"TORCHELASTIC_RUN_ID", "none"}, {"GROUP_WORLD_SIZE", "5"}});
  const std::vector<std::pair<Variables, const char*>> ids = {
      {kOpenMpi, "PMIX_NAMESPACE"},   {with(kSlurm, kOpenMpi), "PMIX_NAMESPACE"},
      {kSlurm, "SLURM_JOB_ID"},       {kSlurm, "SLURM_STEP_ID"},
      {copied, "SLURM_JOB_ID"},       {agents, "SLURM_JOB_ID"},
      {named, "TORCHELASTIC_RUN_ID"}, {with(kMpich, {{"PMI_JOBID", "1"}}), "PMI_JOBID"}};
  for (const auto& [variables, id] : ids) {
    const Launch one = detect(variables, root);
    const Launch other = detect(with(variables, {{id, "4711"}}), root);
    EXPECT_NE(one.run, other.run) << id;
    EXPECT_THAT(other.run_name, HasSubstr("4711"));
    const auto by_hand = tersum(0, one.size, root.root);
    EXPECT_NE(detect(variables, by_hand).run, detect(with(variables, {{id, "4711"}}), by_hand).run);
  }
}

TEST(Launch, IgnoresIdsThatMayDifferBetweenTheRanksOfARun) {
  const LaunchOverrides root{.root = "node1:5000"};
  EXPECT_EQ(detect(kSlurm, tersum(3, 10, root.root)).run, 0u);  // one srun for each half
  EXPECT_EQ(detect(kOpenMpi, tersum(3, 8, root.root)).run, 0u);
  const Variables agent = with(kTorchrun, {{"TORCHELASTIC_RUN_ID", "none"},
                                           {"GROUP_WORLD_SIZE", "2"},
                                           {"SLURM_STEP_NUM_TASKS", "1"},
                                           {"SLURM_JOB_ID", "1"}});
  const Variables other_agent = with(
      agent, {{"SLURM_JOB_ID", "2"}, {"TORCHELASTIC_RESTART_COUNT", "1"}, {"MASTER_ADDR", "::1"}});
  EXPECT_EQ(detect(agent, root).run, detect(other_agent, root).run);
  // mpirun's own host has variables that the others do not get.
  const Variables at_home = with(with(kSlurm, kOpenMpi), {{"MASTER_PORT", "29500"}});
  EXPECT_EQ(detect(at_home, root).run, detect(kOpenMpi, root).run);
}

TEST(Launch, TakesOpenMpisKeyOnlyIfAllRanksHaveIt) {
  const Variables keyed = with(kOpenMpi, {{kOpenMpiKey, "12ab-34cd"}});
  EXPECT_EQ(detect(keyed).key, "12ab-34cd");
  EXPECT_EQ(detect(keyed, tersum(3, 8, "node1:5000")).key, "");
  EXPECT_EQ(detect(with(keyed, {{"PRTE_LAUNCHED", "1"}})).key, "");
  EXPECT_EQ(detect(with(kSlurm, {{kOpenMpiKey, "made-of-the-id"}})).key, "");
}

TEST(Launch, NamesVariablesThatAreHalfSet) {
  EXPECT_THAT(rejection({{"RANK", "0"}}), AllOf(HasSubstr("RANK"), HasSubstr("WORLD_SIZE")));
  EXPECT_THAT(rejection({{"WORLD_SIZE", "2"}}), HasSubstr("RANK is not"));
  EXPECT_THAT(rejection({{"OMPI_COMM_WORLD_SIZE", "2"}}), HasSubstr("OMPI_COMM_WORLD_RANK"));
  EXPECT_THAT(rejection({{"PMI_RANK", "2"}}), HasSubstr("PMI_SIZE"));
  EXPECT_THAT(rejection({{"SLURM_PROCID", "2"}}), HasSubstr("SLURM_STEP_NUM_TASKS"));
  EXPECT_THAT(rejection({}, tersum(1, -1)), HasSubstr("TERSUM_SIZE"));
  EXPECT_THAT(rejection({}, tersum(-1, 2)), HasSubstr("TERSUM_RANK"));
  LaunchOverrides local;
  local.local_rank = 0;
  EXPECT_THAT(rejection({}, local), HasSubstr("TERSUM_LOCAL_SIZE"));
  for (const char* missing : {"LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"}) {
    Variables half = kTorchrun;
    half.erase(missing);
    EXPECT_THAT(rejection(half), HasSubstr(missing));
  }
  Variables no_master = kTorchrun;
  no_master.erase("MASTER_ADDR");
  no_master.erase("MASTER_PORT");
  EXPECT_THAT(rejection(no_master), AllOf(HasSubstr("TERSUM_ROOT"), HasSubstr("MASTER_ADDR")));
}

TEST(Launch, NamesValuesThatAreWrongOrContradictEachOther) {
  for (const char* bad : {"", "x", "-1", "1.5", " 1", "99999999999", "1x"}) {
    EXPECT_THAT(rejection(with(kTorchrun, {{"RANK", bad}})), HasSubstr("RANK='"));
  }
  EXPECT_THAT(rejection(with(kTorchrun, {{"RANK", "8"}})),
              AllOf(HasSubstr("RANK=8"), HasSubstr("WORLD_SIZE=8")));
  EXPECT_THAT(rejection(with(kTorchrun, {{"WORLD_SIZE", "0"}})), HasSubstr("WORLD_SIZE='0'"));
  EXPECT_THAT(rejection(with(kTorchrun, {{"LOCAL_RANK", "4"}})), HasSubstr("LOCAL_WORLD_SIZE=4"));
  EXPECT_THAT(rejection(with(kTorchrun, {{"LOCAL_WORLD_SIZE", "9"}})), HasSubstr("contradict"));
  EXPECT_THAT(rejection(with(kTorchrun, {{"MASTER_PORT", "0"}})), HasSubstr("MASTER_PORT='0'"));
  EXPECT_THAT(rejection(with(kTorchrun, {{"MASTER_PORT", "65536"}})), HasSubstr("MASTER_PORT"));
  EXPECT_THAT(rejection(with(kTorchrun, {{"MASTER_ADDR", ""}})), HasSubstr("MASTER_ADDR"));
  EXPECT_THAT(rejection(with(kSlurm, {{"SLURM_LOCALID", "2"}})), HasSubstr("SLURM_LOCALID=2"));
  EXPECT_THAT(rejection(with(kSlurm, {{"SLURM_STEP_TASKS_PER_NODE", "2(x"}})),
              HasSubstr("SLURM_STEP_TASKS_PER_NODE"));
  EXPECT_THAT(rejection(with(kSlurm, {{"SLURM_STEP_NODELIST", "gpu[03"}})),
              HasSubstr("SLURM_STEP_NODELIST"));
  EXPECT_THAT(rejection({}, tersum(2, 2, "h:1")), HasSubstr("TERSUM_RANK=2"));
  EXPECT_THAT(rejection({}, tersum(0, 0)), HasSubstr("TERSUM_SIZE=0"));
  EXPECT_THAT(rejection({}, tersum(0, 2)), HasSubstr("TERSUM_ROOT"));
  LaunchOverrides local = tersum(0, 2, "h:1");
  local.local_rank = 2;
  local.local_size = 2;
  EXPECT_THAT(rejection({}, local), HasSubstr("TERSUM_LOCAL_RANK=2"));
}

TEST(Launch, ReadsTheProcessEnvironment) {
  ::setenv("TERSUM_TEST_VARIABLE", "value", 1);
  const Environment environment = process_environment();
  EXPECT_EQ(environment("TERSUM_TEST_VARIABLE"), "value");
  ::unsetenv("TERSUM_TEST_VARIABLE");
  EXPECT_EQ(environment("TERSUM_TEST_VARIABLE"), std::nullopt);
}

TEST(Slurm, ExpandsTheFirstHost) {
  const auto first = [](const std::string& list) { return first_host("LIST", list); };
  EXPECT_EQ(first("node1"), "node1");
  EXPECT_EQ(first("node1,node2"), "node1");
  EXPECT_EQ(first("gpu[03-05,09],login1"), "gpu03");
  EXPECT_EQ(first("gpu[7]"), "gpu7");
  EXPECT_EQ(first("gpu[07,09-11]-ib"), "gpu07-ib");
  EXPECT_EQ(first("rack[1-2]node[00-15]"), "rack1node00");
  for (const char* bad : {"", ",a", "gpu[", "gpu[]", "gpu]", "gpu[-3]"}) {
    EXPECT_THROW(first(bad), Error) << bad;
  }
}

TEST(Slurm, FindsTheTasksOfThisNode) {
  const auto tasks = [](const std::string& list, const std::string& node) {
    return slurm_local_size(
        environment_of({{"SLURM_STEP_TASKS_PER_NODE", list}, {"SLURM_NODEID", node}}), 100);
  };
  EXPECT_EQ(tasks("4", "0"), 4);
  EXPECT_EQ(tasks("2(x3),1", "2"), 2);
  EXPECT_EQ(tasks("2(x3),1", "3"), 1);
  EXPECT_EQ(tasks("3,2(x2)", "1"), 2);
  for (const char* bad : {"", "x", "2(x3", "2(x)", "2,", "0", "2(x0),1"}) {
    EXPECT_THROW(tasks(bad, "5"), Error) << bad;
  }
  EXPECT_THROW(tasks("2(x3),1", "4"), Error);
  EXPECT_EQ(slurm_local_size(environment_of({{"SLURM_NNODES", "1"}}), 6), 6);
  EXPECT_THROW(slurm_local_size(environment_of({{"SLURM_NNODES", "2"}}), 6), Error);
}

TEST(ParseEndpoint, SplitsNamesAndAddresses) {
  EXPECT_EQ(parse_endpoint("node1:29500"),
            std::make_pair(std::string("node1"), std::uint16_t{29500}));
  EXPECT_EQ(parse_endpoint("127.0.0.1:1").first, "127.0.0.1");
  EXPECT_EQ(parse_endpoint("[fe80::1%eth0]:65535"),
            std::make_pair(std::string("fe80::1%eth0"), std::uint16_t{65535}));
}

TEST(ParseEndpoint, SaysWhatIsWrong) {
  const std::map<std::string, std::string> bad = {
      {"", "port is missing"},      {"node1", "port is missing"},  {"node1:", "port must be"},
      {"node1:x", "port must be"},  {"node1:0", "port must be"},   {"node1:65536", "port must be"},
      {"node1:-1", "port must be"}, {"node1:1 ", "port must be"},  {":5", "host is missing"},
      {"[]:5", "host is missing"},  {"::1:5", "needs brackets"},   {"[::1:5", "']' is missing"},
      {"[::1]", "port is missing"}, {"[::1]5", "port is missing"}, {"no de:5", "blank"},
  };
  for (const auto& [text, why] : bad) {
    try {
      parse_endpoint(text);
      ADD_FAILURE() << text;
    } catch (const Error& error) {
      EXPECT_EQ(error.code(), Code::InvalidArgument);
      EXPECT_THAT(error.status().message(), HasSubstr(why)) << text;
    }
  }
}

TEST(LocalRanks, AreThoseOfTheInnermostLauncher) {
  const auto found = [](Variables variables) {
    variables.insert({{"SLURM_STEP_NUM_TASKS", "7"},
                      {"SLURM_STEP_TASKS_PER_NODE", "2(x2),3"},
                      {"SLURM_NODEID", "2"}});
    const LocalRanks ranks = local_ranks(environment_of(variables));
    return ranks.variable + " " + std::to_string(ranks.count);
  };
  EXPECT_EQ(found({}), "SLURM_LOCALID 3");
  EXPECT_EQ(found({{"LOCAL_WORLD_SIZE", "8"}, {"MPI_LOCALNRANKS", "1"}}), "LOCAL_RANK 8");
  EXPECT_EQ(found({{"LOCAL_SIZE", "4"}}), "LOCAL_RANK 4");
  EXPECT_EQ(found({{"OMPI_COMM_WORLD_LOCAL_SIZE", "6"}}), "OMPI_COMM_WORLD_LOCAL_RANK 6");
  EXPECT_EQ(found({{"LOCAL_SIZE", "large"}}), "SLURM_LOCALID 3");
  EXPECT_EQ(found({{"SLURM_STEP_TASKS_PER_NODE", "?"}}), " 1");
  // A batch script has the allocation's variables, but no tasks.
  EXPECT_EQ(local_ranks(environment_of({{"SLURM_NTASKS_PER_NODE", "8"}})).count, 1);
}

}  // namespace
}  // namespace tersum::transport
