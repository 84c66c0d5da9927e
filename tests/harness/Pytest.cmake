# The suites of pytest. The marks in a file decide which suites have its tests: see tests/README.md.
set(tests ${PROJECT_SOURCE_DIR}/tests)
set(python_startup ${tests}/harness/startup)

file(GLOB_RECURSE pytest_files CONFIGURE_DEPENDS ${tests}/test_*.py)
# These need an environment of their own, and have the commands that tests/README.md names.
foreach(folder finetuning install manual python starters)
  file(GLOB others ${tests}/${folder}/test_*.py)
  list(REMOVE_ITEM pytest_files ${others})
endforeach()
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${pytest_files})
set_property(GLOBAL PROPERTY pytest_files_left ${pytest_files})

# take_pytest_files(<result> <file or folder>...): those of their files that nobody has taken yet, without subfolders.
function(take_pytest_files result)
  get_property(left GLOBAL PROPERTY pytest_files_left)
  set(taken)
  foreach(path IN LISTS ARGN)
    get_filename_component(path ${path} ABSOLUTE)
    if(NOT EXISTS ${path})
      message(FATAL_ERROR "A suite of pytest names ${path}, which does not exist.")
    endif()
    foreach(file IN LISTS left)
      get_filename_component(folder ${file} DIRECTORY)
      if(path STREQUAL file OR path STREQUAL folder)
        list(APPEND taken ${file})
      endif()
    endforeach()
  endforeach()
  list(REMOVE_ITEM left "" ${taken})
  set_property(GLOBAL PROPERTY pytest_files_left ${left})
  set(${result} ${taken} PARENT_SCOPE)
endfunction()

# folders_of(<result> <file>...): their folders, relative to tests/.
function(folders_of result)
  set(folders)
  foreach(file IN LISTS ARGN)
    get_filename_component(folder ${file} DIRECTORY)
    file(RELATIVE_PATH folder ${tests} ${folder})
    list(APPEND folders ${folder})
  endforeach()
  list(REMOVE_DUPLICATES folders)
  set(${result} ${folders} PARENT_SCOPE)
endfunction()

# pytest_suite(<name> FILES ... MARKS <expression> LABELS ... [WITH <mark>] [OPTIONS ...] [VARIABLES ...] [PROCESSES n]):
# one process of pytest. WITH: it imports only the files that use this mark. Otherwise it leaves out the files that are soak
# tests as a whole. If no file is left, there is no suite.
function(pytest_suite name)
  cmake_parse_arguments(SUITE "" "MARKS;WITH;PROCESSES" "FILES;LABELS;OPTIONS;VARIABLES" ${ARGN})
  set(files)
  set(cost 50)  # Suites with much code start first.
  foreach(file IN LISTS SUITE_FILES)
    file(READ ${file} text)
    if(SUITE_WITH AND NOT text MATCHES "mark\\.${SUITE_WITH}[^_]")
      continue()
    elseif(NOT SUITE_WITH AND text MATCHES "\npytestmark = (\\[[^]]*)?pytest\\.mark\\.soak")
      continue()
    endif()
    list(APPEND files ${file})
    string(LENGTH "${text}" length)
    math(EXPR cost "${cost} + ${length} / 500")
  endforeach()
  if(NOT files)
    return()
  endif()
  set(timeout 1500)
  if(NOT choice IN_LIST SUITE_LABELS AND (soak IN_LIST SUITE_LABELS OR gpu IN_LIST SUITE_LABELS))
    set(timeout 5400)
  endif()
  if(NOT SUITE_PROCESSES)
    set(SUITE_PROCESSES 2)
  endif()
  # pip has stored no bytecode, so a suite stores that of what it imports, also where a container turns that off.
  set(variables PYTHONDONTWRITEBYTECODE= PYTHONPATH=${PROJECT_BINARY_DIR}/python:${python_startup} BUILD_UNDER_TEST=${PROJECT_BINARY_DIR}
    TORCH_EXTENSIONS_DIR=${PROJECT_BINARY_DIR}/tests/torch/extensions ${SUITE_VARIABLES})
  set(fixture torch_module)
  if(everyday IN_LIST SUITE_LABELS)  # It does without the backend's module.
    set(fixture "")
  endif()
  add_test(NAME ${name} COMMAND ${TERSUM_TORCH_PYTHON} -m pytest -q ${files} -m ${SUITE_MARKS} ${SUITE_OPTIONS})
  set_tests_properties(${name} PROPERTIES LABELS "${SUITE_LABELS}" TIMEOUT ${timeout} PROCESSORS ${SUITE_PROCESSES} COST ${cost}
    FIXTURES_REQUIRED "${fixture}" SKIP_RETURN_CODE 77 ENVIRONMENT "${variables}" WORKING_DIRECTORY ${PROJECT_SOURCE_DIR})
endfunction()

# tersum_pytest(<name> <file or folder>... [PROCESSES n]): the suites <name>, <name>.soak_in_ci and <name>.soak, on CPUs.
# A folder gets them without this call. It is for folders that share a process.
function(tersum_pytest name)
  if(TERSUM_SIMGPU)
    return()
  endif()
  cmake_parse_arguments(TEST "" PROCESSES "" ${ARGN})
  take_pytest_files(files ${TEST_UNPARSED_ARGUMENTS})
  set(common FILES ${files} PROCESSES ${TEST_PROCESSES} LABELS cpu multiprocess)
  pytest_suite(${name} MARKS "not soak and not soak_in_ci and (not everyday or on_gloo)" ${common})
  pytest_suite(${name}.soak_in_ci WITH soak_in_ci MARKS "soak_in_ci and not soak" ${common} soak choice)
  pytest_suite(${name}.soak WITH soak MARKS soak ${common} soak)
endfunction()

# Gives the everyday tests one suite, and each folder whose files nobody has taken its own.
function(add_remaining_pytest_suites)
  # The module of the backend "tersum" takes two CPU-minutes to compile, so Gloo stands in for it.
  pytest_suite(python.everyday FILES ${pytest_files} WITH everyday MARKS everyday LABELS cpu multiprocess everyday
    VARIABLES RANKS_ON_GLOO=1)
  add_dependencies(everyday_tests tersum)
  if(NOT TERSUM_TOOLS)
    return()
  endif()
  take_pytest_files(only_for_gpus ${tests}/simgpu ${tests}/torch/gpu)
  get_property(left GLOBAL PROPERTY pytest_files_left)
  folders_of(folders ${left})
  foreach(folder IN LISTS folders)
    string(REPLACE / . name ${folder})
    tersum_pytest(${name} ${tests}/${folder})
  endforeach()
endfunction()
